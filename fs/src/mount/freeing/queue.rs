//! The jobs and delegations of this host, and whose turn it is. Nothing here waits or reads a clock.
//!
//! Normally there is one worker, which has the *lead*. If it is blocked in a turn, a new worker takes the lead, and continues with the
//! other jobs. The blocked one exits after its turn, unless the lead has become vacant by then.
//!
//! Invariant: while a worker has the lead, no other worker gets a further turn.

use super::delegation::Delegation;
use super::job::{Event, Exit, Next, State, TurnEnd};
use super::progress::Sweep;
use crate::file::open::open_inode::OpenInodeRef;
use crate::metadata::orphan::Reaping;
use luna_format::{BlockNo, Ino};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

pub(super) const TURN_TIME: Duration = Duration::from_millis(25);
/// A turn that takes this long is waiting for a guest or for another host, so a new worker takes over the other jobs.
const MAX_TURN_TIME: Duration = Duration::from_secs(1);
const MAX_BLOCKED_WORKERS: usize = 8;

/// All that is left to free of one inode.
pub(super) struct Job {
    inode: Arc<OpenInodeRef>,
    pub(super) state: State,
    /// The position of the sweep. The worker has it during a turn.
    sweep: Sweep,
    /// Set if the file itself is deleted.
    pub(super) reaping: Option<Reaping>,
    /// The markers to remove when the job has finished.
    pub(super) markers: BTreeSet<Ino>,
    /// The time of all turns so far.
    worked: Duration,
    pub(super) remaining_blocks: u64,
    /// The quota that gets the freed space; `None` until it is known.
    pub(super) quota: Option<BlockNo>,
}

impl Job {
    fn new(inode: Arc<OpenInodeRef>) -> Self {
        Self {
            inode,
            state: State::Ready,
            sweep: Sweep::default(),
            reaping: None,
            markers: BTreeSet::new(),
            worked: Duration::ZERO,
            remaining_blocks: 0,
            quota: None,
        }
    }

    /// Whether the job may free space in this quota, or anywhere if there is none.
    pub(super) fn may_free_in(&self, quota: Option<BlockNo>) -> bool {
        match (quota, self.quota) {
            (Some(wanted), Some(own)) => wanted == own,
            _ => true,
        }
    }

    /// The lowest rank gets the next turn: 0 for a job without a whole turn so far, and otherwise one more than its seconds of work.
    fn rank(&self) -> u64 {
        if self.worked < TURN_TIME { 0 } else { 1 + self.worked.as_secs() }
    }

    fn apply(&mut self, event: Event) -> Next {
        let next = self.state.step(event);
        if let Next::Stay(state) = next {
            self.state = state;
        }
        next
    }

    /// Takes back what the worker had, and updates the estimates.
    fn record(&mut self, turn: Turn, end: TurnEnd, now: Duration) {
        self.worked += now.saturating_sub(turn.begun).min(MAX_TURN_TIME);
        // A turn that began without a reaping must not undo a deletion that has arrived meanwhile.
        if turn.reaping.is_some() {
            self.reaping = if end == TurnEnd::Done { None } else { turn.reaping };
        }
        self.sweep = turn.sweep;
        if let Some(reaping) = self.reaping {
            self.remaining_blocks = reaping.remaining_blocks;
            self.quota = Some(reaping.quota);
        } else {
            self.remaining_blocks = self.sweep.remaining_blocks();
            self.quota = self.sweep.quota();
        }
    }
}

/// What a worker takes from a job.
pub(super) struct Turn {
    pub(super) inode: Arc<OpenInodeRef>,
    pub(super) sweep: Sweep,
    pub(super) reaping: Option<Reaping>,
    pub(super) begun: Duration,
}

/// A job that has left the queue.
pub(super) struct Departure {
    pub(super) job: Job,
    pub(super) exit: Exit,
}

/// Workers are numbered in the order of their start.
pub(super) type WorkerId = u64;

/// Which worker gets the next turn.
#[derive(Clone, Copy, Debug, Default)]
enum Lead {
    /// The last worker that asked for a turn found no job that was ready.
    #[default]
    Vacant,
    /// The worker was started, or has last begun a turn, at the time `since`.
    Held { worker: WorkerId, since: Duration },
}

impl Lead {
    fn needs_new_worker(self, now: Duration) -> bool {
        match self {
            Self::Vacant => true,
            Self::Held { since, .. } => now >= since + MAX_TURN_TIME,
        }
    }

    fn admits(self, candidate: WorkerId) -> bool {
        match self {
            Self::Vacant => true,
            Self::Held { worker, .. } => worker == candidate,
        }
    }
}

/// An inode has a job or a delegation, but never both.
#[derive(Default)]
pub(crate) struct Queue {
    pub(super) jobs: BTreeMap<Ino, Job>,
    pub(super) delegations: BTreeMap<Ino, Delegation>,
    newest_worker: WorkerId,
    lead: Lead,
}

impl Queue {
    /// Creates the job of this inode, or makes it look for new work. That takes a delegation back.
    pub(super) fn request(&mut self, inode: &Arc<OpenInodeRef>) -> &mut Job {
        let job = self.jobs.entry(inode.ino).or_insert_with(|| Job::new(Arc::clone(inode)));
        if let Some(delegation) = self.delegations.remove(&inode.ino) {
            job.markers.extend(delegation.markers);
        }
        job.apply(Event::WorkRequested);
        job
    }

    /// Leaves a sweep to another host, unless this one is working on it.
    pub(super) fn delegate(&mut self, ino: Ino, markers: impl IntoIterator<Item = Ino>) {
        match self.jobs.get_mut(&ino) {
            Some(job) => {
                job.apply(Event::WorkReported);
                job.markers.extend(markers);
            }
            None => self.delegations.entry(ino).or_default().markers.extend(markers),
        }
    }

    /// Makes the postponed jobs ready.
    pub(super) fn tick(&mut self) {
        for job in self.jobs.values_mut() {
            job.apply(Event::Tick);
        }
    }

    /// Returns the inodes whose delegations the caller must check.
    pub(super) fn begin_due_checks(&mut self, now: Duration) -> Vec<Ino> {
        let mut due = Vec::new();
        for (ino, delegation) in &mut self.delegations {
            if delegation.is_check_due(now) {
                delegation.begin_check();
                due.push(*ino);
            }
        }
        due
    }

    /// Gives the lead to a new worker if one is needed. The caller must start it.
    pub(super) fn new_worker(&mut self, now: Duration) -> Option<WorkerId> {
        let is_needed = self.lead.needs_new_worker(now)
            && self.jobs.values().any(|job| job.state.is_ready(now))
            && self.jobs.values().filter(|job| job.state.is_running()).count() < MAX_BLOCKED_WORKERS;
        if !is_needed {
            return None;
        }
        self.newest_worker += 1;
        self.lead = Lead::Held { worker: self.newest_worker, since: now };
        Some(self.newest_worker)
    }

    /// New jobs come first, so that a small deletion does not wait for large ones. The others change places only after a second of
    /// work, because each needs its own part of the cache. After `None`, the worker must exit.
    pub(super) fn next_turn(&mut self, worker: WorkerId, now: Duration) -> Option<Turn> {
        if !self.lead.admits(worker) {
            return None;
        }
        let ready = self.jobs.values_mut().filter(|job| job.state.is_ready(now));
        let Some(job) = ready.min_by_key(|job| job.rank()) else {
            self.lead = Lead::Vacant;
            return None;
        };
        self.lead = Lead::Held { worker, since: now };
        job.apply(Event::TurnBegan { now });
        Some(Turn { inode: Arc::clone(&job.inode), sweep: std::mem::take(&mut job.sweep), reaping: job.reaping, begun: now })
    }

    /// Returns the job if it has left the queue.
    pub(super) fn end_turn(&mut self, turn: Turn, end: TurnEnd, now: Duration) -> Option<Departure> {
        let ino = turn.inode.ino;
        let job = self.jobs.get_mut(&ino)?;
        job.record(turn, end, now);
        match job.apply(Event::TurnEnded { end, now }) {
            Next::Stay(_) => None,
            Next::Leave(exit) => self.jobs.remove(&ino).map(|job| Departure { job, exit }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lead_passes_on_only_if_it_is_vacant_or_its_worker_is_blocked() {
        let since = Duration::from_secs(5);
        let held = Lead::Held { worker: 2, since };
        assert!(Lead::Vacant.needs_new_worker(since));
        assert!(!held.needs_new_worker(Duration::from_millis(5_999)));
        assert!(held.needs_new_worker(Duration::from_secs(6)));
        assert!(Lead::Vacant.admits(1));
        assert!(held.admits(2));
        assert!(!held.admits(1));
    }
}
