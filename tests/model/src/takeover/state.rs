//! The state of the recovery model: the LUN, the lock table, and what each host knows. Data and queries; the steps are
//! in `steps.rs`.
//!
//! Invariant: [`State`] contains everything that decides which steps are possible next, and nothing else. Otherwise
//! equal situations would count as different states, and the search would take much longer.

use super::{Mutant, ReplayId, Takeover};

/// Maximum number of blocks in a model.
pub(super) const MAX_BLOCKS: usize = 2;

/// Content of a block: the hosts that wrote it, in order. Two bits for each, after a leading one; zero for a torn block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Content(u16);

impl Content {
    /// Version 0: not written yet.
    pub const EMPTY: Self = Self(1);
    /// A torn block: neither the old nor the new content.
    pub const TORN: Self = Self(0);

    /// The version: the number of writes in the history.
    pub fn version(self) -> u32 {
        self.0.checked_ilog2().unwrap_or(0) / 2
    }

    /// The next version, written by `host`.
    pub fn by(self, host: u8) -> Self {
        assert!(self.version() < 7 && host < 4, "no room for this writer");
        Self(self.0 << 2 | u16::from(host))
    }

    /// Whether this history starts with the history `other`.
    pub fn holds(self, other: Self) -> bool {
        self != Self::TORN && self.version() >= other.version() && self.0 >> (2 * (self.version() - other.version())) == other.0
    }
}

/// State of an incarnation according to the membership records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Status {
    Member,
    Evicted,
    Fenced,
    Recovered,
}

/// The journal record that a host is writing; at most one at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Record {
    None,
    Sent(Content),
    /// Durable, but the host does not know this yet.
    Landed(Content),
}

/// State of a home block from the view of the lock holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Home {
    Clean,
    Dirty,
    Sent(Content),
}

/// Progress of a replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Step {
    Ordered,
    /// The recoverer reads this block next.
    At(u8),
    /// The write of this block is in flight.
    Writing(u8),
    /// The write of the clean header is in flight.
    Header,
    Done,
}

/// The replay of one journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Job {
    pub(super) by: u8,
    pub(super) step: Step,
    /// The newest image in the journal.
    pub(super) image: Option<Content>,
    /// It has written a home block.
    pub(super) wrote: bool,
    /// It has replaced a torn block.
    pub(super) rebuilt: bool,
    /// It has skipped an image because the home block was newer.
    pub(super) left_out: bool,
    /// An earlier recoverer has failed.
    pub(super) again: bool,
}

impl Job {
    pub(super) fn ordered(by: u8, again: bool) -> Self {
        Self { by, step: Step::Ordered, image: None, wrote: false, rebuilt: false, left_out: false, again }
    }

    pub(super) fn is_done(&self) -> bool {
        self.step == Step::Done
    }

    /// Whether the replay has started.
    pub(super) fn runs(&self) -> bool {
        !matches!(self.step, Step::Ordered)
    }
}

/// One slot and its host.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Host {
    pub(super) status: Status,
    /// The process is running. It stops after a failed write.
    pub(super) up: bool,
    pub(super) lease: bool,
    /// The host holds the lock. If it has failed: it held the lock, and is not recovered yet.
    pub(super) holds: bool,
    /// Not the first incarnation of the slot.
    pub(super) is_new: bool,
    pub(super) cache: Content,
    pub(super) record: Record,
    pub(super) home: [Home; MAX_BLOCKS],
    pub(super) journal: Vec<Content>,
    /// The replay of this slot's journal.
    pub(super) job: Option<Job>,
}

impl Host {
    /// A new member with a clean journal.
    pub(super) fn fresh() -> Self {
        Self {
            status: Status::Member,
            up: true,
            lease: true,
            holds: false,
            is_new: false,
            cache: Content::EMPTY,
            record: Record::None,
            home: [Home::Clean; MAX_BLOCKS],
            journal: Vec::new(),
            job: None,
        }
    }
}

/// A replay that was taken over while its old recoverer can still write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Superseded {
    pub(super) of: u8,
    pub(super) job: Job,
}

/// The invariants that were violated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Broken {
    pub(super) late_write: bool,
    pub(super) granted_early: bool,
    pub(super) lost_change: bool,
    pub(super) fell: bool,
}

/// State of the whole model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    pub(super) disk: [Content; MAX_BLOCKS],
    /// The holder according to the lock table.
    pub(super) owner: Option<u8>,
    /// The newest acknowledged content.
    pub(super) acked: Content,
    pub(super) hosts: Vec<Host>,
    /// Sorted, so that equal situations are equal states.
    pub(super) superseded: Vec<Superseded>,
    /// Number of new incarnations so far.
    pub(super) joins: u8,
    pub(super) broken: Broken,
}

impl State {
    /// Host 0 holds the lock. Which host holds it first makes no difference.
    pub(super) fn new(m: &Takeover) -> Self {
        assert!((1..=MAX_BLOCKS).contains(&usize::from(m.blocks)), "one or two blocks");
        let host = |h: u8| Host { holds: h == 0, ..Host::fresh() };
        Self {
            disk: [Content::EMPTY; MAX_BLOCKS],
            owner: Some(0),
            acked: Content::EMPTY,
            hosts: (0..m.hosts).map(host).collect(),
            superseded: Vec::new(),
            joins: 0,
            broken: Broken::default(),
        }
    }

    pub(super) fn host(&self, h: u8) -> &Host {
        &self.hosts[usize::from(h)]
    }

    pub(super) fn host_mut(&mut self, h: u8) -> &mut Host {
        &mut self.hosts[usize::from(h)]
    }

    /// Whether the LUN accepts writes of this host.
    pub(super) fn can_write(&self, m: &Takeover, h: u8) -> bool {
        let host = self.host(h);
        let refused = m.fence == super::Fence::Exact && m.mutant != Mutant::NoFence && self.is_fenced(h);
        host.up && !refused && (host.lease || m.mutant == Mutant::GateSkipped)
    }

    /// Whether the LUN accepts writes of a replay by this host.
    pub(super) fn can_replay(&self, m: &Takeover, by: u8) -> bool {
        m.mutant == Mutant::ReplayUngated || self.can_write(m, by)
    }

    /// The replay `which`, with the slot of its journal.
    pub(super) fn job(&self, which: ReplayId) -> Option<Superseded> {
        match which {
            ReplayId::Current(of) => self.host(of).job.map(|job| Superseded { of, job }),
            ReplayId::Superseded(n) => self.superseded.get(usize::from(n)).copied(),
        }
    }

    /// Changes the replay `which`. Drops it if it was taken over and has ended.
    pub(super) fn change_job(&mut self, which: ReplayId, change: impl FnOnce(&mut Job)) {
        match which {
            ReplayId::Current(of) => {
                if let Some(job) = &mut self.host_mut(of).job {
                    change(job);
                }
            }
            ReplayId::Superseded(n) => {
                if let Some(superseded) = self.superseded.get_mut(usize::from(n)) {
                    change(&mut superseded.job);
                }
                self.superseded.retain(|l| !l.job.is_done());
                self.superseded.sort_unstable();
            }
        }
    }

    /// Whether the host is fenced according to the records.
    pub(super) fn is_fenced(&self, h: u8) -> bool {
        matches!(self.host(h).status, Status::Fenced | Status::Recovered)
    }

    pub(super) fn all_fenced(&self) -> bool {
        self.hosts.iter().all(|h| h.status != Status::Evicted)
    }

    /// Number of unfenced hosts that hold the lock.
    pub(super) fn holders(&self) -> usize {
        self.hosts.iter().filter(|h| h.holds && matches!(h.status, Status::Member | Status::Evicted)).count()
    }

    pub(super) fn longest_journal(&self) -> usize {
        self.hosts.iter().map(|h| h.journal.len()).max().unwrap_or(0)
    }

    pub(super) fn recovered(&self) -> usize {
        self.hosts.iter().filter(|h| h.status == Status::Recovered).count()
    }

    pub(super) fn any_replay(&self, what: impl Fn(&Job) -> bool) -> bool {
        self.hosts.iter().filter_map(|h| h.job.as_ref()).any(what)
    }

    /// Whether a member holds the lock after a replay has written its blocks.
    pub(super) fn is_held_after_replay(&self) -> bool {
        let brought = |h: &Host| h.status == Status::Recovered && h.job.is_some_and(|j| j.wrote);
        self.hosts.iter().any(brought) && self.hosts.iter().any(|h| h.holds && h.status == Status::Member)
    }

    pub(super) fn is_new_holder(&self) -> bool {
        self.hosts.iter().any(|h| h.is_new && h.holds && h.status == Status::Member)
    }

    /// Whether a write of this block is in flight.
    pub(super) fn is_being_written(&self, block: u8) -> bool {
        let home = |h: &Host| matches!(h.home[usize::from(block)], Home::Sent(_));
        let writes = |j: &Job| j.step == Step::Writing(block);
        self.hosts.iter().any(home) || self.any_replay(writes) || self.superseded.iter().any(|l| writes(&l.job))
    }
}
