//! The hosts, their paths and the LUNs, as the daemon of this host sees them.

use crate::history::Load;
use crate::observations::{Freshness, Observations};
use luna_client::escape::escaped;
use luna_control::Status;
use luna_control::state::{Link, LunState, MemberState};
use luna_control::status::{LunPath, Member};
use luna_health::verdict::is_silent;
use serde::Serialize;

/// The state of a host, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Presence {
    Evicted,
    Fenced,
    /// It cannot reach a LUN.
    Paused,
    Silent,
    /// It was recovered, and has not mounted the volume since.
    Missing,
    /// It writes heartbeats, but can be reached only through the LUN.
    NoNetwork,
    Unknown,
    Online,
}

#[derive(Serialize)]
pub(crate) struct Host<'a> {
    pub name: String,
    pub state: Presence,
    pub is_this_host: bool,
    pub version: Option<&'a str>,
    pub open_images: usize,
    /// `None` if its reports do not arrive.
    pub load: Option<Load>,
    /// Empty unless it reports paths to a SAN.
    pub paths: &'a [LunPath],
}

impl Host<'_> {
    pub(crate) fn failed_paths(&self) -> usize {
        self.paths.iter().filter(|path| path.failure.is_some()).count()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Availability {
    Unreachable,
    /// The storage behind it is out of space.
    Full,
    BeingAdded,
    BeingEmptied,
    Unknown,
    Online,
}

#[derive(Serialize)]
pub(crate) struct Lun {
    pub number: usize,
    pub address: String,
    pub bytes: u64,
    pub state: Availability,
}

#[derive(Serialize)]
pub(crate) struct Topology<'a> {
    pub freshness: Freshness,
    /// Those in trouble come first.
    pub hosts: Vec<Host<'a>>,
    pub luns: Vec<Lun>,
    pub fencing: Option<&'a str>,
    /// The host on which `luna freeze` is running.
    pub frozen_by: Option<&'a str>,
    /// The progress of a move between LUNs.
    pub moved_permille: Option<u64>,
}

impl<'a> Topology<'a> {
    pub(super) fn new(seen: &'a Observations) -> Self {
        let status = seen.status();
        let freshness = seen.cluster.freshness(seen.daemon_obstacle());
        let mut hosts: Vec<Host<'_>> = status.members.iter().map(|member| host(seen, member)).collect();
        hosts.extend(status.lost.iter().map(|lost| Host {
            name: escaped(&lost.name),
            state: if freshness.stale { Presence::Unknown } else { Presence::Missing },
            is_this_host: false,
            version: None,
            open_images: 0,
            load: None,
            paths: &[],
        }));
        hosts.sort_by_cached_key(|host| (host.state, host.failed_paths() == 0, host.name.clone()));
        let luns = &seen.cluster.value.luns;
        let describe = |lun: &luna_control::volume::Lun| Lun {
            number: lun.number,
            address: escaped(lun.lun.as_deref().unwrap_or_default()),
            bytes: lun.bytes,
            state: if freshness.stale { Availability::Unknown } else { availability(status, lun) },
        };
        Self {
            hosts,
            luns: luns.luns.iter().map(describe).collect(),
            fencing: status.rung.as_ref().map(|method| &*method.name),
            frozen_by: status.freeze.as_ref().map(|freeze| &*freeze.by),
            moved_permille: luns.moving().map(|progress| progress.done_permille),
            freshness,
        }
    }
}

fn host<'a>(seen: &'a Observations, member: &'a Member) -> Host<'a> {
    let status = seen.status();
    let is_this_host = status.slot == Some(member.slot);
    let is_current = seen.daemon_obstacle().is_none();
    let state = match member.state {
        _ if !is_current => Presence::Unknown,
        MemberState::Evicted => Presence::Evicted,
        MemberState::Fenced => Presence::Fenced,
        _ if status.is_lun_unreachable() && is_this_host => Presence::Paused,
        // Heartbeats are read from the LUN.
        _ if status.is_lun_unreachable() => Presence::Unknown,
        _ if is_silent(status, member) => Presence::Silent,
        _ if member.link == Link::Lun => Presence::NoNetwork,
        _ => Presence::Online,
    };
    let traffic = seen.traffic().filter(|_| state == Presence::Online);
    let open: Vec<_> = traffic.unwrap_or_default().iter().filter(|disk| disk.slot == member.slot).collect();
    Host {
        name: escaped(&member.name),
        state,
        is_this_host,
        version: member.version.as_deref(),
        open_images: open.len(),
        load: traffic.map(|_| Load::of(open)),
        paths: if is_current { &member.paths } else { &[] },
    }
}

fn availability(status: &Status, lun: &luna_control::volume::Lun) -> Availability {
    let is_only_lun = status.volume.luns.len() <= 1;
    match lun.state {
        _ if is_only_lun && status.is_lun_unreachable() => Availability::Unreachable,
        _ if status.silent_luns.iter().any(|silent| silent.lun == lun.lun) => Availability::Unreachable,
        _ if lun.lun.as_ref().is_some_and(|address| status.full_luns.contains(address)) => Availability::Full,
        LunState::New => Availability::BeingAdded,
        LunState::BeingEmptied => Availability::BeingEmptied,
        LunState::InUse => Availability::Online,
        LunState::Other(_) => Availability::Unknown,
    }
}
