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
use luna_lun::{DataQueue, Durability, LunError, WriteDone};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// Maximum number of adjacent blocks in one write request.
const MAX_REQUEST_BLOCKS: usize = 256;
/// The requests of one round. A LUN that accepts fewer at a time makes the I/O of guests wait for up to one such round.
const MAX_QUEUED_REQUESTS: usize = 256;
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Why blocks are written back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    /// To free space in the journal or the cache.
    Routine,
    /// Another host has asked for a lock that is still in use.
    LockIsWanted,
    /// A caller needs exactly these blocks at home.
    Requested,
    /// Nothing uses a lock any more, and another host or a snapshot is waiting for its blocks.
    Release,
}

/// One write for the queue.
struct Request {
    run: usize,
    answer: Arc<Answer<Result<(), LunError>>>,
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

    fn skip_from(&self, run: usize) {
        self.first_skipped.fetch_min(self.runs[run].start, Ordering::AcqRel);
    }

    fn offset(&self, run: usize) -> u64 {
        self.blocks[self.runs[run].start].block * BLOCK_U64
    }

    fn images(&self, run: usize) -> Vec<&[u8]> {
        self.blocks[self.runs[run].clone()].iter().map(|dirty| &dirty.image.0[..]).collect()
    }

    /// Returns the number of requests without an answer, which the completions count down.
    fn submit(&self, queue: &dyn DataQueue, requests: Vec<Request>) -> Arc<AtomicUsize> {
        let unanswered = Arc::new(AtomicUsize::new(requests.len()));
        for Request { run, answer } in requests {
            let unanswered = Arc::clone(&unanswered);
            let done: WriteDone = Box::new(move |result| {
                unanswered.fetch_sub(1, Ordering::AcqRel);
                answer.give(result);
            });
            queue.write(self.offset(run), &self.images(run).concat(), Durability::Plain, done);
        }
        unanswered
    }

    /// A poll returns at once if a FUSE thread is receiving NBD replies. That thread may leave for good, as in an unmount, so this one repeats it.
    fn submit_and_poll(&self, queue: &dyn DataQueue, requests: Vec<Request>) {
        let unanswered = self.submit(queue, requests);
        queue.poll_completions(&|| false);
        while queue.needs_receiver() && unanswered.load(Ordering::Acquire) > 0 {
            std::thread::sleep(POLL_INTERVAL);
            queue.poll_completions(&|| false);
        }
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

    fn requests_per_round(&self) -> usize {
        if self.has_tiny_write_backs.load(Ordering::Relaxed) { 2 } else { MAX_QUEUED_REQUESTS }
    }

    /// Writes the blocks, without a flush. A routine or early write-back stops short if a lock is waiting for the turn.
    pub(super) fn write_homes(&self, writes: &Arc<HomeWrites>, urgency: Urgency) -> Result<(), LunError> {
        let runs = Vec::from_iter(0..writes.runs.len());
        if urgency == Urgency::Routine || runs.len() <= self.small_write_back() {
            self.write_blocking(writes, runs, urgency);
        } else {
            for round in runs.chunks(self.requests_per_round()) {
                let may_give_way = urgency == Urgency::LockIsWanted && round[0] > 0;
                if may_give_way && self.locks_awaiting_write_back.load(Ordering::Relaxed) > 0 {
                    writes.skip_from(round[0]);
                    break;
                }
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
                writes.skip_from(run);
            } else if let Err(error) = disk.write_vectored_at(&writes.images(run), writes.offset(run), Durability::Plain) {
                writes.note_failure(error);
            }
        });
    }

    /// Returns the runs that a full LUN has refused, and that the queue has given back together with the writes of guests.
    fn write_queued(&self, writes: &Arc<HomeWrites>, runs: &[usize]) -> Vec<usize> {
        let answers = Vec::from_iter(runs.iter().map(|_| Arc::new(Answer::default())));
        let requests = Vec::from_iter(runs.iter().zip(&answers).map(|(run, answer)| Request { run: *run, answer: Arc::clone(answer) }));
        let queue = Arc::clone(&self.queue);
        let submitted = Arc::clone(writes);
        // Whoever polls may have to receive the replies of busy guests for a long time, so that must not be the thread with the turn.
        match self.threads() {
            Some(threads) => threads.spawn(Box::new(move || drop(submitted.submit(&*queue, requests)))),
            None => self.queue_threads.spawn(Box::new(move || submitted.submit_and_poll(&*queue, requests))),
        }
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

#[cfg(test)]
mod tests {
    use super::*;
    use luna_format::Block;
    use luna_lun::ReadDone;

    /// Like NBD while a FUSE thread is the receiver and then leaves: the first polls do nothing.
    #[derive(Default)]
    struct DesertedQueue {
        in_flight: Mutex<Vec<WriteDone>>,
        polls: AtomicUsize,
    }

    impl DataQueue for DesertedQueue {
        fn read(&self, _: u64, _: u32, _: ReadDone) {}
        fn flush(&self, _: WriteDone) {}
        fn send_buffered(&self) {}

        fn write(&self, _: u64, _: &[u8], _: Durability, done: WriteDone) {
            self.in_flight.lock().push(done);
        }

        fn poll_completions(&self, _: &dyn Fn() -> bool) {
            if self.polls.fetch_add(1, Ordering::Relaxed) >= 2 {
                for done in self.in_flight.lock().drain(..) {
                    done(Ok(()));
                }
            }
        }
    }

    #[test]
    fn queued_writes_are_received_although_the_receiver_leaves() {
        let writes = HomeWrites::new(vec![DirtyBlock { block: 7, image: Arc::new(Block::zeroed()), sequence: 1 }]);
        let answer = Arc::new(Answer::default());
        writes.submit_and_poll(&DesertedQueue::default(), vec![Request { run: 0, answer: Arc::clone(&answer) }]);
        std::assert_matches!(answer.take_within(None, Duration::ZERO), Some(Ok(())));
    }
}
