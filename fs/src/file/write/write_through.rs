//! Write-through: while a guest flushes after nearly every write, each write is made durable before its reply, so that a flush finds nothing to do.
//!
//! The kernel holds the inode's lock during an fsync. The next write waits for it in QEMU's I/O thread, and so does all other I/O of the disk.
//! A write that waits for FUA and the journal delays only itself. That pays as long as a flush follows every few *rounds* of writes, where a
//! round ends when its first write has completed. Other images keep using the LUN's cache and the journal's batches.
//!
//! Invariants:
//! - An fdatasync skips only transactions whose writes have not been acknowledged, and will wait for the journal themselves
//!   (`Tx::is_unacknowledged`).
//! - Any other write that may rely on such a transaction makes the next fsync wait for it (`OpenInode::await_last_change`).
//! - Apart from that, this is only a policy: whichever way a write is handled, a later fsync makes it durable.

use super::pending::{BoxedReply, WriteReply};
use parking_lot::Mutex;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

/// Up to this many rounds per flush, waiting for the journal in each round costs no more than waiting for it in the flush.
const MAX_PAYING_ROUNDS: u32 = 2;
/// Later rounds get no write-through, and count against it.
const MAX_ROUNDS: u32 = 4;
/// Likewise for later writes. FUA takes more CPU time, and a flush that serves so many writes stalls few of them.
const MAX_WRITES: u32 = 64;
/// Write-through begins at this score.
const MIN_SCORE: u32 = 2;
const MAX_SCORE: u32 = 4;
/// A journal write waits for the other writes in flight for the time of the last one, divided by this.
const COMMIT_DELAY_DIVISOR: u32 = 5;
/// Timers cannot keep shorter delays, and a longer one follows an outage rather than a slow LUN.
const COMMIT_DELAYS: RangeInclusive<Duration> = Duration::from_micros(50)..=Duration::from_millis(2);

/// How an application alternates between writes and flushes of a file. Races only blur the counts.
pub(crate) struct FlushPattern {
    /// Since the last flush. Stays at [`MAX_WRITES`].
    writes: AtomicU32,
    /// Since the last flush.
    rounds: AtomicU32,
    is_round_open: AtomicBool,
    /// Rises with each flush for which write-through pays, and falls with each one for which it does not.
    score: AtomicU32,
    commits: Mutex<Commits>,
}

/// The allocating writes that wait for the journal.
#[derive(Default)]
struct Commits {
    writes: u32,
    last_wait: Duration,
}

impl Default for FlushPattern {
    fn default() -> Self {
        Self { writes: MAX_WRITES.into(), rounds: 0.into(), is_round_open: false.into(), score: 0.into(), commits: Mutex::default() }
    }
}

impl FlushPattern {
    /// Whether writes are still being counted. This is all that the writes to a rarely flushed image pay.
    pub(super) fn has_recent_flush(&self) -> bool {
        self.writes.load(Relaxed) < MAX_WRITES
    }

    /// Counts a write that follows a recent flush. Returns whether it is written through, and the reply that it must use.
    pub(super) fn count_write(self: &Arc<Self>, reply: impl WriteReply) -> (bool, BoxedReply) {
        let opener = self.note_write().then(|| Arc::clone(self));
        let reply = move |result| {
            if let Some(pattern) = opener {
                pattern.is_round_open.store(false, Relaxed);
            }
            reply(result);
        };
        (self.is_write_through(), Box::new(reply))
    }

    /// Counts a write. Returns whether it begins a round.
    fn note_write(&self) -> bool {
        self.writes.fetch_add(1, Relaxed);
        let begins_round = !self.is_round_open.swap(true, Relaxed);
        if begins_round && self.rounds.fetch_add(1, Relaxed) >= MAX_ROUNDS {
            self.writes.store(MAX_WRITES, Relaxed);
        }
        begins_round
    }

    fn is_write_through(&self) -> bool {
        self.has_recent_flush() && self.score.load(Relaxed) >= MIN_SCORE
    }

    /// `count` of the file's `total` allocating writes are about to wait for the journal. Returns how long they should wait for the others
    /// first. A write that just misses a journal write waits for two, and writes that were sent together complete almost together.
    pub(super) fn join_commit(&self, count: u32, total: u32) -> Duration {
        let mut commits = self.commits.lock();
        commits.writes += count;
        let delay = (commits.last_wait / COMMIT_DELAY_DIVISOR).min(*COMMIT_DELAYS.end());
        if count > 0 && commits.writes < total && COMMIT_DELAYS.contains(&delay) { delay } else { Duration::ZERO }
    }

    pub(super) fn leave_commit(&self, count: u32, waited: Duration) {
        let mut commits = self.commits.lock();
        commits.writes -= count;
        commits.last_wait = waited;
    }

    pub(in crate::file) fn note_flush(&self) {
        let score = self.score.load(Relaxed);
        let new_score = match (self.writes.swap(0, Relaxed), self.rounds.swap(0, Relaxed)) {
            (0, _) => score,
            (MAX_WRITES.., _) => score.saturating_sub(MIN_SCORE),
            (_, ..=MAX_PAYING_ROUNDS) => MAX_SCORE.min(score + 1),
            (_, ..MAX_ROUNDS) => score,
            (_, MAX_ROUNDS..) => score.saturating_sub(1),
        };
        self.score.store(new_score, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs rounds of concurrent writes and a flush. Returns how many were written through.
    fn cycle(pattern: &FlushPattern, rounds: u32, depth: u32) -> u32 {
        let mut count = 0;
        for _ in 0..rounds {
            for _ in (0..depth).filter(|_| pattern.has_recent_flush()) {
                pattern.note_write();
                count += u32::from(pattern.is_write_through());
            }
            pattern.is_round_open.store(false, Relaxed);
        }
        pattern.note_flush();
        count
    }

    #[test]
    fn only_frequent_flushes_lead_to_write_through() {
        let pattern = FlushPattern::default();
        assert_eq!([(); 6].map(|()| cycle(&pattern, 1, 8)), [0, 0, 0, 8, 8, 8]);
        assert_eq!([(); 4].map(|()| cycle(&pattern, 16, 1)), [4, 4, 0, 0], "a guest that now flushes rarely");
        for (rounds, depth) in [(3, 1), (16, 1), (1, 100)] {
            assert_eq!([(); 9].map(|()| cycle(&pattern, rounds, depth)), [0; 9], "{rounds} rounds of {depth} writes");
        }
    }
}
