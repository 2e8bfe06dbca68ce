//! What the collector has last seen, and when.
//!
//! Invariants: whoever holds the lock on the observations does no I/O. Staleness is computed for each request, so data becomes stale even
//! if its collector is blocked.

use crate::history::History;
use crate::inventory::{Fragmentation, Inventory};
use luna_client::events::Event;
use luna_client::looking::why_blocked;
use luna_client::mounts::Mount;
use luna_control::Status;
use luna_control::disks::OpenDisk;
use luna_control::volume::Luns;
use luna_health::replication::query::Readings;
use luna_health::verdict::{Health, Problem};
use serde::Serialize;
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long after a request the dashboard counts as watched.
const WATCHED_FOR: Duration = Duration::from_secs(30);

/// The last successful reading of something. Before the first one, it has the default value.
#[derive(Default)]
pub(crate) struct Observed<T> {
    pub value: T,
    read_at: Option<Instant>,
    max_age: Duration,
    /// Why the last attempt failed.
    pub error: Option<String>,
}

/// How far a part of a view can be trusted.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Freshness {
    /// `None` if it has never been read.
    pub age_seconds: Option<u64>,
    pub stale: bool,
    /// Why it cannot be read now.
    pub reason: Option<String>,
}

impl<T> Observed<T> {
    pub(crate) fn set(&mut self, value: T, max_age: Duration) {
        *self = Self { value, read_at: Some(Instant::now()), max_age, error: None };
    }

    /// `obstacle` is what prevents a new reading.
    pub(crate) fn freshness(&self, obstacle: Option<&str>) -> Freshness {
        let age = self.read_at.map(|at| at.elapsed());
        let reason = obstacle.or(self.error.as_deref()).map(str::to_owned);
        Freshness { age_seconds: age.map(|age| age.as_secs()), stale: reason.is_some() || age.is_none_or(|age| age > self.max_age), reason }
    }
}

/// What the daemon knows about the cluster.
#[derive(Default)]
pub(crate) struct Cluster {
    pub status: Status,
    pub luns: Luns,
    /// The open images of the running hosts, sorted by inode. `None` while this host cannot tell.
    pub traffic: Option<Vec<OpenDisk>>,
}

#[derive(Default)]
pub(crate) struct Verdict {
    pub health: Health,
    pub problems: Vec<Problem>,
    /// It includes a fresh reading of the protection of VMs.
    pub is_complete: bool,
}

/// A host that stopped being a member. The LUN does not record the time of its last heartbeat.
pub(crate) struct Departure {
    pub host: String,
    /// One of these membership records ended its membership.
    pub records: RangeInclusive<u64>,
    pub last_heartbeat_ms: u64,
    /// Those that it had open for writing.
    pub images: Vec<String>,
}

pub(crate) struct Observations {
    pub dir: PathBuf,
    /// `None` while no volume is mounted there.
    pub mount: Option<Mount>,
    pub last_request: Option<Instant>,
    pub verdict: Observed<Verdict>,
    pub cluster: Observed<Cluster>,
    pub history: History,
    pub departures: VecDeque<Departure>,
    /// The images that the host in each slot was last seen writing.
    pub written_images: BTreeMap<u16, Vec<String>>,
    pub inventory: Observed<Inventory>,
    pub fragmentation: Observed<Fragmentation>,
    pub events: Observed<Vec<Event>>,
    pub protection: Observed<Arc<Readings>>,
}

impl Observations {
    pub(crate) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            mount: None,
            last_request: None,
            verdict: Observed::default(),
            cluster: Observed::default(),
            history: History::new(Instant::now()),
            departures: VecDeque::new(),
            written_images: BTreeMap::new(),
            inventory: Observed::default(),
            fragmentation: Observed::default(),
            events: Observed::default(),
            protection: Observed::default(),
        }
    }

    pub(crate) fn status(&self) -> &Status {
        &self.cluster.value.status
    }

    /// `None` unless the rates are current.
    pub(crate) fn traffic(&self) -> Option<&[OpenDisk]> {
        self.cluster.value.traffic.as_deref().filter(|_| self.daemon_obstacle().is_none())
    }

    pub(crate) fn is_watched(&self) -> bool {
        self.last_request.is_some_and(|at| at.elapsed() < WATCHED_FOR)
    }

    /// Why the state of the cluster is not known now.
    pub(crate) fn daemon_obstacle(&self) -> Option<&str> {
        self.cluster.error.as_deref().or_else(|| self.cluster.freshness(None).stale.then_some("the daemon has not replied"))
    }

    /// Why files on the volume cannot be read now.
    pub(crate) fn volume_obstacle(&self) -> Option<&str> {
        self.daemon_obstacle().or_else(|| why_blocked(self.status()))
    }

    /// Why the LUN cannot be read now. That needs no daemon.
    pub(crate) fn lun_obstacle(&self) -> Option<&str> {
        match self.daemon_obstacle() {
            Some(obstacle) => self.mount.is_none().then_some(obstacle),
            None => self.status().is_lun_unreachable().then_some("the LUN is unreachable"),
        }
    }
}
