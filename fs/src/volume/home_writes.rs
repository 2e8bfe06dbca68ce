//! Sends the writes of one turn of write-back (`checkpoint.rs`) to their home blocks.
//!
//! A routine write-back uses a few blocking requests, so that guests hardly notice it. It gives way when a lock is wanted. A large
//! write-back for a lock goes through the queue of the guests' data instead, in rounds whose size is not limited by a number of threads or connections.
//!
//! Invariant: [`Volume::write_homes`] returns only when none of its writes is in flight or waiting, even after an error.

use crate::metadata::cache::DirtyBlock;
use crate::volume::{MAX_PARALLEL_REQUESTS, Volume};
use luna_dlm::Answer;
use luna_format::{BLOCK_U64, BlockNo};
use luna_lun::{Durability, LunError, WriteDone};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Maximum number of adjacent blocks in one write request.
const MAX_REQUEST_BLOCKS: usize = 256;
/// The requests of one round. A LUN that accepts fewer at a time makes the I/O of guests wait for up to one such round.
const MAX_QUEUED_REQUESTS: usize = 256;

/// Why blocks are written back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    /// To free space in the journal or the cache.
    Routine,
    /// Another host has asked for a lock that is still in use.
    LockIsWanted,
    /// Nothing uses a lock any more, and another host or a snapshot is waiting for its blocks.
    Release,
}

/// The home writes of one turn.
pub(super) struct HomeWrites {
    blocks: Vec<DirtyBlock>,
    /// The index of the first block that was left for a later turn, or else the number of blocks.
    first_skipped: AtomicUsize,
    /// Adjacent blocks, written with one request each.
    runs: Vec<Range<usize>>,
    failed: Mutex<Option<LunError>>,
}

impl HomeWrites {
    /// `blocks` are in address order.
    pub(super) fn new(blocks: Vec<DirtyBlock>) -> Arc<Self> {
        let mut runs: Vec<Range<usize>> = Vec::new();
        for (n, d) in blocks.iter().enumerate() {
            match runs.last_mut() {
                Some(run) if run.len() < MAX_REQUEST_BLOCKS && blocks[n - 1].block + 1 == d.block => run.end = n + 1,
                _ => runs.push(n..n + 1),
            }
        }
        Arc::new(Self { first_skipped: AtomicUsize::new(blocks.len()), blocks, runs, failed: Mutex::default() })
    }

    /// The blocks that count as written after [`Volume::write_homes`].
    pub(super) fn written(&self) -> &[DirtyBlock] {
        &self.blocks[..self.first_skipped.load(Ordering::Acquire)]
    }

    /// The first block that is left for a later turn.
    pub(super) fn first_skipped(&self) -> Option<BlockNo> {
        self.blocks.get(self.written().len()).map(|dirty| dirty.block)
    }

    fn offset(&self, run: usize) -> u64 {
        self.blocks[self.runs[run].start].block * BLOCK_U64
    }

    fn images(&self, run: usize) -> Vec<&[u8]> {
        self.blocks[self.runs[run].clone()].iter().map(|dirty| &dirty.image.0[..]).collect()
    }

    fn note_failure(&self, error: LunError) {
        self.failed.lock().get_or_insert(error);
    }
}

impl Volume {
    /// Up to this many blocks take at most two rounds of blocking requests, so nothing is gained by writing them early or through the queue.
    pub(super) fn small_write_back(&self) -> usize {
        if self.has_tiny_write_backs.load(Ordering::Relaxed) { 0 } else { 2 * MAX_PARALLEL_REQUESTS }
    }

    /// Writes the blocks, without a flush. A routine write-back stops early if a lock is waiting for the turn.
    pub(super) fn write_homes(&self, writes: &Arc<HomeWrites>, urgency: Urgency) -> Result<(), LunError> {
        let runs = Vec::from_iter(0..writes.runs.len());
        if urgency == Urgency::Routine || runs.len() <= self.small_write_back() {
            self.write_blocking(writes, runs, urgency);
        } else {
            for round in runs.chunks(MAX_QUEUED_REQUESTS) {
                let given_back = self.write_queued(writes, round);
                self.write_blocking(writes, given_back, urgency);
            }
        }
        writes.failed.lock().take().map_or(Ok(()), Err)
    }

    fn write_blocking(&self, writes: &Arc<HomeWrites>, runs: Vec<usize>, urgency: Urgency) {
        let disk = Arc::clone(&self.disk);
        let writes = Arc::clone(writes);
        let waiting_locks = Arc::clone(&self.locks_awaiting_write_back);
        // This many are always written, so that a routine write-back ends however many locks are wanted.
        let min_runs = self.small_write_back().max(1);
        self.send_in_parallel(runs.len(), move |index| {
            let run = runs[index];
            if urgency == Urgency::Routine && run >= min_runs && waiting_locks.load(Ordering::Relaxed) > 0 {
                writes.first_skipped.fetch_min(writes.runs[run].start, Ordering::AcqRel);
            } else if let Err(error) = disk.write_vectored_at(&writes.images(run), writes.offset(run), Durability::Plain) {
                writes.note_failure(error);
            }
        });
    }

    /// Returns the runs that a full LUN has refused, and that the queue has given back together with the writes of guests.
    fn write_queued(&self, writes: &Arc<HomeWrites>, runs: &[usize]) -> Vec<usize> {
        let answers = Vec::from_iter(runs.iter().map(|_| Arc::new(Answer::default())));
        let requests = Vec::from_iter(runs.iter().copied().zip(answers.iter().cloned()));
        let queue = Arc::clone(&self.queue);
        let submitted = Arc::clone(writes);
        // Whoever polls may have to receive the replies of busy guests for a long time, so that must not be the thread with the turn.
        self.spawn_request(Box::new(move || {
            for (run, answer) in requests {
                let done: WriteDone = Box::new(move |result| answer.give(result));
                queue.write(submitted.offset(run), &submitted.images(run).concat(), Durability::Plain, done);
            }
            queue.poll_completions(&|| false);
        }));
        let mut given_back = Vec::new();
        for (run, answer) in runs.iter().zip(answers) {
            match answer.take(self.threads()).map_err(luna_lun::given_back) {
                Ok(()) => {}
                Err(Ok(_parts)) => given_back.push(*run),
                Err(Err(error)) => writes.note_failure(error),
            }
        }
        given_back
    }
}
