//! A mount and the membership of its cluster, as the daemon has them in memory.

use crate::marks::Marks;
use crate::store::{Policy, Store, Survey};
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::local_time::now_ms;
use luna_client::{daemon, mounts, paste};
use luna_control::Status;
use luna_control::command::Command;
use luna_control::ha::HaEvent;
use luna_control::state::{HostState, MemberState};
use luna_control::status::Member;
use luna_guests::domains::Keeper;
use luna_ha_core::{Actor, Membership, Peer, QUICK_RESTART_MS, Record};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// One look at a mount. Taking it does not access the volume.
#[derive(Clone)]
pub struct Volume {
    pub(crate) root: PathBuf,
    pub(crate) status: Status,
    /// The name of this host in the cluster.
    pub(crate) host: String,
    pub(crate) membership: Membership,
    pub(crate) store: Store,
    pub(crate) marks: Marks,
}

/// The mount points on which this host can run VMs.
pub(crate) fn roots() -> Result<Vec<PathBuf>> {
    Ok(mounts::all_members()?.into_iter().filter(|mount| mount.is_whole() && !mount.is_read_only).map(|mount| mount.dir).collect())
}

/// The main mount point of the volume that holds a path.
pub(crate) fn root_of(path: &Path) -> Option<PathBuf> {
    let device = mounts::holding(path).ok()??.device;
    mounts::whole(&device).ok()?.filter(|mount| !mount.is_standalone()).map(|mount| mount.dir)
}

impl Volume {
    /// The volume that holds this path.
    pub fn holding(path: &Path) -> Result<Self> {
        let advice = || format!("no Luna volume is mounted on {}; specify the mount point first, and then the VM", escaped(path));
        Self::open(&root_of(path).with_context(advice)?)
    }

    /// The volumes of this host on which HA is enabled. Fails if one of its volumes cannot be examined.
    pub fn all_with_policy() -> Result<Vec<Self>> {
        let mut volumes = Vec::new();
        for root in roots()? {
            let context = || format!("cannot tell whether {} has high availability", escaped(&root));
            let volume = Self::open(&root).with_context(context)?;
            volume.require_changeable().with_context(context)?;
            if volume.has_policy() {
                volumes.push(volume);
            }
        }
        ensure!(!volumes.is_empty(), "high availability is not enabled on any volume; run 'luna ha DIR --enable' first");
        Ok(volumes)
    }

    /// Its main mount point.
    pub fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) fn open(root: &Path) -> Result<Self> {
        let status = daemon::prompt_status(root)?.fields;
        let own =
            status.slot.and_then(|slot| status.member(slot)).context("this host is not a member of the cluster; see 'luna status'")?;
        Ok(Self {
            root: root.to_owned(),
            host: own.name.clone(),
            membership: Membership { slot: own.slot, incarnation: own.incarnation },
            store: Store::new(root, &status.volume.id),
            marks: Marks::of_volume(&status.volume.id),
            status,
        })
    }

    pub(crate) fn is_usable(&self) -> bool {
        let status = &self.status;
        status.state == HostState::Member && status.space.is_some() && !status.is_lun_unreachable() && status.freeze.is_none()
    }

    pub(crate) fn members(&self) -> BTreeSet<String> {
        self.status.members.iter().map(|member| member.name.clone()).collect()
    }

    pub(crate) fn peer(&self, host: &Member) -> Peer {
        // The daemon closes a connection on which nothing has arrived for a third of the lease.
        let mute_ms = host.link_down_ms.filter(|down_ms| *down_ms > 0).map_or(0, |down_ms| down_ms + self.status.timing.lease / 3);
        let silent_ms = (host.state == MemberState::Member).then(|| host.beat_age_ms.unwrap_or(0));
        Peer { name: host.name.clone(), silent_ms, is_absent: host.is_absent(), mute_ms }
    }

    /// How long a host may be silent on both the LUN and the network, if that is less than the failover time.
    pub(crate) fn quick_restart_ms(&self, policy: &Policy) -> Option<u64> {
        let applies = policy.has_quick_restart && self.status.setting("failover") == 0;
        applies.then(|| QUICK_RESTART_MS.max(self.status.timing.lease).min(self.status.timing.failover))
    }

    /// Waits for a silent host as an application would, which ends its grace. It has the locks of its presence and of its images.
    pub(crate) fn demand<'a>(&self, silent: &Member, images: impl Iterator<Item = &'a Path>) {
        let _ = File::open(self.store.presence_path(silent.slot)).and_then(|file| file.set_modified(SystemTime::now()));
        images.for_each(|image| _ = File::open(image).and_then(|mut file| file.read(&mut [0])));
    }

    fn is_overdue(&self, host: &Member) -> bool {
        host.state == MemberState::Member && host.beat_age_ms > Some(self.status.timing.failover)
    }

    fn require_without(&self, is_obstacle: impl Fn(&Member) -> bool) -> Result<()> {
        ensure!(self.is_usable(), "this host cannot use {} now; see 'luna status'", escaped(&self.root));
        let Some(absent) = self.status.members.iter().find(|member| member.is_absent() && is_obstacle(member)) else { return Ok(()) };
        let host = escaped(&absent.name);
        if self.is_overdue(absent) {
            bail!(
                "{host} has lost the LUN; it is fenced once a restart or a command needs its locks, but not for a report; see 'luna status'"
            );
        }
        bail!(
            "{host} does not respond, and reading the volume would get it fenced sooner; its VMs are restarted by themselves unless it returns"
        )
    }

    /// Fails if an access could block, or could get a late host evicted.
    pub fn require_settled(&self) -> Result<()> {
        self.require_without(|_| true)
    }

    /// Like [`Self::require_settled`], but a command does not yield to a host whose failover time is over.
    pub fn require_changeable(&self) -> Result<()> {
        self.require_without(|member| !self.is_overdue(member))
    }

    /// Whether HA is enabled, or its policy is damaged.
    pub fn has_policy(&self) -> bool {
        !matches!(self.store.policy(), Ok(None))
    }

    /// Fails unless HA is enabled.
    pub(crate) fn survey(&self) -> Result<Survey> {
        let now = Self::open(&self.root)?;
        now.require_changeable()?;
        let advice = || format!("high availability is not enabled; run 'luna ha {} --enable' first", paste::path(&self.root));
        self.store.survey(&now.status, None)?.with_context(advice)
    }

    pub(crate) fn keeper(&self) -> Result<Keeper> {
        Keeper::new(&self.root, &self.host)
    }

    /// Asks the daemon again. Under the lock of a record, no host can then have joined and listed itself unnoticed.
    pub(crate) fn actor(&self) -> Result<Actor> {
        let now = Self::open(&self.root)?;
        let can_resume = now.status.resume.as_ref().is_some_and(|resume| resume.obstacle.is_none());
        Ok(Actor { can_resume, members: now.members(), membership: now.membership, host: now.host, now_ms: now_ms() })
    }

    pub(crate) fn change<T>(&self, uuid: &str, change: impl FnOnce(&mut Record, &Actor) -> Result<T>) -> Result<T> {
        let mut locked = self.store.lock_record(uuid)?;
        let result = change(&mut locked.record, &self.actor()?)?;
        locked.commit().map(|()| result)
    }

    /// A lost event only leaves a gap in the history.
    pub(crate) fn tell(&self, event: HaEvent, subject: &str) {
        let _ = daemon::ask::<serde_json::Value>(&self.root, &Command::HaEvent(event as u64, subject.to_owned()));
    }
}
