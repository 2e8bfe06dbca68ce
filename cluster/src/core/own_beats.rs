//! Compares the heartbeat block of this host with what this process has written there.
//!
//! If a host is itself a VM, it can be cloned with its memory, or rolled back to a memory snapshot. Then two processes have the same slot,
//! incarnation and nonce, or a restored process has a lease that its own clock still considers valid. An array can also roll back the LUN
//! under a mounted volume. The other hosts cannot detect any of this, so a member reads its block just before each heartbeat:
//!
//! | the block has | because | this host |
//! |---|---|---|
//! | a heartbeat of this process with a later time than any that it has sent | another copy writes there | stops, and writes nothing |
//! | a heartbeat of this process that is much older than a durable one | the LUN was rolled back | stops |
//! | any other heartbeat of this process | it is the last one; a write was repeated late; the target has lost its write cache | continues |
//! | a heartbeat of another process | a claim, or the late write of an earlier owner: the log decides | continues |
//! | nothing valid, or the read fails | it is damaged, and the next write repairs it | continues |
//!
//! `own_block.rs` reads the block, and acts.
//!
//! Invariant: the timestamps of one process strictly increase, and are never behind its clock. So of two clones that resume at the same
//! moment, one soon reads a later timestamp than its own. A clone that was restored from the past does so first, and stops before it
//! writes a heartbeat.

use super::requests::Role;
use crate::types::*;
use luna_format::cluster::*;
use std::collections::BTreeMap;

/// The time, in lease lengths, after which no duplicate of a prompt and successful write can reach the LUN. One heartbeat per such interval
/// is written with FUA.
pub(super) const DUPLICATE_WINDOW_LEASES: Ms = 5;
/// Maximum number of unsettled heartbeats that are tracked.
const MAX_UNSETTLED: usize = 4096;

/// What the heartbeat block says about this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BeatVerdict {
    Consistent,
    Cloned,
    RolledBack,
}

/// The heartbeats that this process has sent, by [`Beat::sent_ms`].
#[derive(Debug, Default)]
pub(super) struct OwnBeats {
    /// Number of heartbeats sent.
    count: u64,
    /// Time of the newest one.
    sent: u64,
    /// Time of the newest one whose write has succeeded.
    pub(super) written: u64,
    /// Time of the newest one that is durable in the slot of this host.
    pub(super) durable: u64,
    /// When the next one must be durable; 0 before the first one.
    next_fua_ms: Ms,
    /// Heartbeats that may reach the LUN at any time: in flight, failed, or so slow that the kernel may have sent them over two paths.
    unsettled: BTreeMap<Token, Sent>,
    /// Time of the newest one that was removed from `unsettled` for lack of room.
    forgotten: u64,
    pub(super) failed_reads: u32,
}

#[derive(Clone, Copy, Debug)]
struct Sent {
    time: u64,
    is_fua: bool,
}

impl OwnBeats {
    /// The counter and the time of the next heartbeat.
    pub(super) fn next(&mut self, now: Ms) -> (u64, u64) {
        self.count += 1;
        self.sent = (self.sent + 1).max(now);
        (self.count, self.sent)
    }

    /// Counts the heartbeats of a predecessor with the same nonce and clock as those of this process.
    pub(super) fn inherit(&mut self, now: Ms) {
        self.sent = now;
    }

    /// Continues the counter of a predecessor.
    pub(super) fn count_from(&mut self, counter: u64) {
        self.count = self.count.max(counter);
    }

    /// The write of the newest heartbeat has begun.
    pub(super) fn begin(&mut self, token: Token, is_fua: bool) {
        self.unsettled.insert(token, Sent { time: self.sent, is_fua });
        if self.unsettled.len() > MAX_UNSETTLED
            && let Some((_, sent)) = self.unsettled.pop_first()
        {
            self.forgotten = self.forgotten.max(sent.time);
        }
    }

    /// The write of a heartbeat has succeeded. `is_quick`: the kernel had no reason to send it twice.
    pub(super) fn succeeded(&mut self, token: Token, role: Role, is_quick: bool) {
        self.written = self.written.max(self.unsettled.get(&token).map_or(0, |sent| sent.time));
        if let Some(sent) = self.unsettled.get(&token).filter(|sent| sent.is_fua && role == Role::Member) {
            self.durable = self.durable.max(sent.time);
        }
        if is_quick {
            self.unsettled.remove(&token);
        }
    }

    /// Whether the heartbeat that is sent now must be durable. `duplicate_window_ms`: see [`DUPLICATE_WINDOW_LEASES`].
    pub(super) fn needs_fua(&mut self, now: Ms, duplicate_window_ms: Ms) -> bool {
        let is_first = self.next_fua_ms == 0;
        let is_due = now >= self.next_fua_ms;
        if is_due {
            self.next_fua_ms = now + duplicate_window_ms;
        }
        is_due && !is_first
    }

    /// The time of the oldest heartbeat that the LUN can have: the last one written, unless a recent one may land after it.
    pub(super) fn oldest_on_lun(&self, duplicate_window_ms: Ms) -> u64 {
        let recent = self.unsettled.values().map(|sent| sent.time).filter(|time| time + duplicate_window_ms >= self.written);
        recent.fold(self.written, u64::min)
    }

    /// Whether a heartbeat with the nonce of this process was written by another one.
    pub(super) fn is_foreign(&self, beat: &Beat) -> bool {
        beat.sent_ms > self.sent
    }

    /// Classifies a heartbeat that has the nonce of this process. `durable` is the timestamp of the newest heartbeat that was durable when
    /// the read was issued.
    pub(super) fn classify(&self, beat: &Beat, durable: u64, duplicate_window_ms: Ms) -> BeatVerdict {
        if self.is_foreign(beat) {
            return BeatVerdict::Cloned;
        }
        let is_settled = beat.sent_ms > self.forgotten && self.unsettled.values().all(|sent| sent.time != beat.sent_ms);
        if is_settled && beat.sent_ms + duplicate_window_ms < durable { BeatVerdict::RolledBack } else { BeatVerdict::Consistent }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use zerocopy::FromZeros;

    const REPEAT_MS: Ms = 60_000;

    /// Writes a heartbeat in each of these seconds, without trouble.
    fn run_heartbeats(own: &mut OwnBeats, seconds: std::ops::Range<u64>) {
        seconds.for_each(|s| beat(own, s * 1000, Some(true)));
    }

    /// One heartbeat. `is_quick`: `None` if its write fails.
    fn beat(own: &mut OwnBeats, now: Ms, is_quick: Option<bool>) {
        let (_, token) = own.next(now);
        let is_fua = own.needs_fua(now, REPEAT_MS);
        own.begin(token, is_fua);
        is_quick.into_iter().for_each(|quick| own.succeeded(token, Role::Member, quick));
    }

    fn verdict(own: &OwnBeats, sent_ms: u64) -> BeatVerdict {
        own.classify(&Beat { sent_ms, ..Beat::new_zeroed() }, own.durable, REPEAT_MS)
    }

    #[test]
    fn only_a_heartbeat_that_was_never_sent_is_a_copy() {
        let mut own = OwnBeats::default();
        run_heartbeats(&mut own, 1..4);
        assert_eq!((verdict(&own, 3000), verdict(&own, 3001)), (BeatVerdict::Consistent, BeatVerdict::Cloned));
        assert_eq!((own.next(2000), own.next(2000)), ((4, 3001), (5, 3002)), "never used twice");
        assert_eq!(own.next(9000), (6, 9000), "two copies send different times soon");
    }

    #[test]
    fn a_heartbeat_that_is_much_older_than_a_durable_one_means_an_older_lun() {
        let mut own = OwnBeats::default();
        run_heartbeats(&mut own, 1..200);
        assert_eq!(own.durable, 181_000, "one in each minute");
        assert_eq!(
            (verdict(&own, 181_000), verdict(&own, 121_000), verdict(&own, 120_000)),
            (BeatVerdict::Consistent, BeatVerdict::Consistent, BeatVerdict::RolledBack)
        );
        let before = own.classify(&Beat { sent_ms: 120_000, ..Beat::new_zeroed() }, 121_000, REPEAT_MS);
        assert_eq!(before, BeatVerdict::Consistent, "the read was stuck, and has the content of an earlier time");
    }

    /// A write that failed or was slow may reach the LUN at any time, also after an outage of many minutes.
    #[test]
    fn a_late_write_is_no_alarm() {
        for is_quick in [None, Some(false)] {
            let mut own = OwnBeats::default();
            run_heartbeats(&mut own, 1..11);
            beat(&mut own, 11_000, is_quick);
            run_heartbeats(&mut own, 700..900);
            assert_eq!((verdict(&own, 11_000), verdict(&own, 10_000)), (BeatVerdict::Consistent, BeatVerdict::RolledBack), "{is_quick:?}");
        }
        let mut own = OwnBeats::default();
        run_heartbeats(&mut own, 1..200);
        (0..6000).for_each(|n| beat(&mut own, 200_000 + n * 100, None));
        assert_eq!(verdict(&own, 199_000), BeatVerdict::Consistent, "nothing newer has reached the LUN for ten minutes");
        run_heartbeats(&mut own, 900..1100);
        assert!((0..6000).all(|n| verdict(&own, 200_000 + n * 100) == BeatVerdict::Consistent), "also if there are too many to remember");
        assert!(own.unsettled.len() <= MAX_UNSETTLED);
    }
}
