//! The jobs of the queue, and whose turn it is.
//!
//! Invariant: one worker has a job at a time, and only the current worker gets further turns.

use super::delegation::Delegation;
use super::progress::{Sweep, TurnEnd};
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
/// Two hosts that sweep one version would keep sending each other back to the start, so the one that notices it rests.
const REST_TIME: Duration = Duration::from_secs(10);

pub(super) struct Job {
    inode: Arc<OpenInodeRef>,
    /// `None` while a worker has it.
    sweep: Option<Sweep>,
    /// Set if the file itself is deleted.
    pub(super) reaping: Option<Reaping>,
    pub(super) markers: BTreeSet<Ino>,
    /// There may be new work that the current turn has not seen.
    is_requested: bool,
    /// It continues with the next round of write-back.
    pub(super) is_postponed: bool,
    rests_until: Duration,
    worked: Duration,
    pub(super) remaining_blocks: u64,
    /// `None` until it is known.
    pub(super) quota: Option<BlockNo>,
}

impl Job {
    fn is_ready(&self, now: Duration) -> bool {
        self.sweep.is_some() && !self.is_postponed && now >= self.rests_until
    }
}

/// What a worker takes from a job.
pub(super) struct Turn {
    pub(super) inode: Arc<OpenInodeRef>,
    pub(super) sweep: Sweep,
    pub(super) reaping: Option<Reaping>,
    pub(super) begun: Duration,
}

#[derive(Default)]
pub(crate) struct Queue {
    pub(super) jobs: BTreeMap<Ino, Job>,
    pub(super) delegations: BTreeMap<Ino, Delegation>,
    started_workers: u64,
    current_worker: u64,
    /// When that worker last asked for a turn; `None` once it has exited.
    active_since: Option<Duration>,
}

impl Queue {
    /// Creates the job of this inode, or makes it look for new work.
    pub(super) fn request(&mut self, inode: &Arc<OpenInodeRef>) -> &mut Job {
        let job = self.jobs.entry(inode.ino).or_insert_with(|| Job {
            inode: Arc::clone(inode),
            sweep: Some(Sweep::default()),
            reaping: None,
            markers: BTreeSet::new(),
            is_requested: true,
            is_postponed: false,
            rests_until: Duration::ZERO,
            worked: Duration::ZERO,
            remaining_blocks: 0,
            quota: None,
        });
        job.markers.extend(self.delegations.remove(&inode.ino).into_iter().flat_map(|delegation| delegation.markers));
        job.is_requested = true;
        job.is_postponed = false;
        job
    }

    /// Leaves a sweep to another host, unless this one is working on it.
    pub(super) fn delegate(&mut self, ino: Ino, markers: impl IntoIterator<Item = Ino>) {
        match self.jobs.get_mut(&ino) {
            Some(job) => {
                job.is_requested = true;
                job.markers.extend(markers);
            }
            None => self.delegations.entry(ino).or_default().markers.extend(markers),
        }
    }

    /// The number of a worker that the caller must start.
    pub(super) fn new_worker(&mut self, now: Duration) -> Option<u64> {
        let is_needed = self.active_since.is_none_or(|since| now >= since + MAX_TURN_TIME)
            && self.jobs.values().any(|job| job.is_ready(now))
            && self.jobs.values().filter(|job| job.sweep.is_none()).count() < MAX_BLOCKED_WORKERS;
        is_needed.then(|| {
            self.active_since = Some(now);
            self.started_workers += 1;
            self.current_worker = self.started_workers;
            self.current_worker
        })
    }

    /// New jobs come first, so that a small deletion does not wait for large ones. The others change places only after a second of
    /// work, because each needs its own part of the cache. After `None`, the worker must exit.
    pub(super) fn next_turn(&mut self, worker: u64, now: Duration) -> Option<Turn> {
        if worker != self.current_worker && self.active_since.is_some() {
            return None;
        }
        let job = self.jobs.values_mut().filter(|job| job.is_ready(now)).min_by_key(|job| (job.worked >= TURN_TIME, job.worked.as_secs()));
        self.active_since = job.is_some().then_some(now);
        self.current_worker = worker;
        let job = job?;
        job.is_requested = false;
        Some(Turn { inode: Arc::clone(&job.inode), sweep: job.sweep.take()?, reaping: job.reaping, begun: now })
    }

    /// Returns the job if it has left the queue.
    pub(super) fn end_turn(&mut self, turn: Turn, end: TurnEnd, now: Duration) -> Option<Job> {
        let job = self.jobs.get_mut(&turn.inode.ino)?;
        job.worked += now.saturating_sub(turn.begun).min(MAX_TURN_TIME);
        job.is_postponed = end == TurnEnd::Postponed && !job.is_requested;
        job.rests_until = if end == TurnEnd::Disturbed { now + REST_TIME } else { Duration::ZERO };
        if turn.reaping.is_some() {
            job.reaping = turn.reaping.filter(|_| end != TurnEnd::Done);
        }
        job.remaining_blocks = job.reaping.map_or(turn.sweep.remaining_blocks(), |reaping| reaping.remaining_blocks);
        job.quota = job.reaping.map(|reaping| reaping.quota).or(turn.sweep.quota());
        job.sweep = Some(turn.sweep);
        let is_over = end == TurnEnd::Yielded || end == TurnEnd::Done && !job.is_requested;
        is_over.then(|| self.jobs.remove(&turn.inode.ino)).flatten()
    }
}
