//! Compares the heartbeat block of this host with what this process has written there.
//!
//! A virtual machine can be copied together with its memory, or set back to such a snapshot. Then two processes have the same slot,
//! incarnation and nonce, or one from the past has a lease that its own clock still considers valid. And an array can set back the LUN
//! under a mounted volume. The other hosts cannot notice either. So a member reads its block just before each new heartbeat:
//!
//! | the block has | because | this host |
//! |---|---|---|
//! | a heartbeat of this process with a later time than any that it has sent | another copy writes there | stops, and writes nothing |
//! | a heartbeat of this process that is much older than a durable one | the LUN was set back | stops |
//! | any other heartbeat of this process | it is the last one; a write was repeated late; the target has lost its write cache | continues |
//! | something of another process | a claim, or the late write of an earlier owner: the log decides | continues |
//! | nothing valid, or the read fails | it is damaged, and the next write repairs it | continues |
//!
//! `own_block.rs` reads the block, and acts.
//!
//! Invariant: no time is used twice, and the time is never behind the clock. So of two copies that continue at the same moment, one
//! soon finds a later time than its own. If one is from the past, it is that one, and it stops before its first heartbeat.

use super::requests::Role;
use crate::types::*;
use luna_format::cluster::*;
use std::collections::BTreeMap;

/// A write that was neither slow nor failed does not reach the LUN again this many lease lengths later. One heartbeat in this time is
/// durable when it completes.
pub(super) const LATEST_REPEAT: Ms = 5;
/// Maximum number of heartbeats whose fate is remembered.
const MAX_UNSETTLED: usize = 4096;

/// What the heartbeat block says about this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sight {
    Alone,
    Copied,
    SetBack,
}

/// The heartbeats that this process has sent, by [`Beat::sent_ms`].
#[derive(Debug, Default)]
pub(super) struct OwnBeats {
    /// How many there were.
    count: u64,
    /// Time of the newest one.
    sent: u64,
    /// Time of the newest one whose write has succeeded.
    pub(super) written: u64,
    /// Time of the newest one that is durable in the slot of this host.
    pub(super) durable: u64,
    /// When the next one must be durable; 0 before the first one.
    force_at: Ms,
    /// Those that may reach the LUN at any time: in flight, failed, or so slow that the kernel may have sent them over two paths.
    unsettled: BTreeMap<Token, Sent>,
    /// Time of the newest one that was removed from `unsettled` for lack of room.
    forgotten: u64,
    pub(super) failed_reads: u32,
}

#[derive(Clone, Copy, Debug)]
struct Sent {
    time: u64,
    is_forced: bool,
}

impl OwnBeats {
    /// The counter and the time of the next heartbeat.
    pub(super) fn next(&mut self, now: Ms) -> (u64, u64) {
        (self.count, self.sent) = (self.count + 1, (self.sent + 1).max(now));
        (self.count, self.sent)
    }

    /// The write of the newest heartbeat has begun.
    pub(super) fn begin(&mut self, token: Token, is_forced: bool) {
        self.unsettled.insert(token, Sent { time: self.sent, is_forced });
        if self.unsettled.len() > MAX_UNSETTLED
            && let Some((_, sent)) = self.unsettled.pop_first()
        {
            self.forgotten = self.forgotten.max(sent.time);
        }
    }

    /// The write of a heartbeat has succeeded. `is_quick`: the kernel had no reason to send it twice.
    pub(super) fn succeeded(&mut self, token: Token, role: Role, is_quick: bool) {
        self.written = self.written.max(self.unsettled.get(&token).map_or(0, |sent| sent.time));
        if let Some(sent) = self.unsettled.get(&token).filter(|sent| sent.is_forced && role == Role::Member) {
            self.durable = self.durable.max(sent.time);
        }
        if is_quick {
            self.unsettled.remove(&token);
        }
    }

    /// Whether the heartbeat that is sent now must be durable. `repeat_ms`: see [`LATEST_REPEAT`].
    pub(super) fn must_force(&mut self, now: Ms, repeat_ms: Ms) -> bool {
        let (is_first, is_due) = (self.force_at == 0, now >= self.force_at);
        if is_due {
            self.force_at = now + repeat_ms;
        }
        is_due && !is_first
    }

    /// Whether a heartbeat with the nonce of this process was written by another one.
    pub(super) fn is_foreign(&self, beat: &Beat) -> bool {
        beat.sent_ms > self.sent
    }

    /// Judges a heartbeat with the nonce of this process. `durable`: the newest durable one before the block was read.
    pub(super) fn judge(&self, beat: &Beat, durable: u64, repeat_ms: Ms) -> Sight {
        if self.is_foreign(beat) {
            return Sight::Copied;
        }
        let is_settled = beat.sent_ms > self.forgotten && self.unsettled.values().all(|sent| sent.time != beat.sent_ms);
        if is_settled && beat.sent_ms + repeat_ms < durable { Sight::SetBack } else { Sight::Alone }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use zerocopy::FromZeros;

    const REPEAT_MS: Ms = 60_000;

    /// Writes a heartbeat in each of these seconds, without trouble.
    fn go_on(own: &mut OwnBeats, seconds: std::ops::Range<u64>) {
        seconds.for_each(|s| beat(own, s * 1000, Some(true)));
    }

    /// One heartbeat. `is_quick`: `None` if its write fails.
    fn beat(own: &mut OwnBeats, now: Ms, is_quick: Option<bool>) {
        let (_, token) = own.next(now);
        let is_forced = own.must_force(now, REPEAT_MS);
        own.begin(token, is_forced);
        is_quick.into_iter().for_each(|quick| own.succeeded(token, Role::Member, quick));
    }

    fn sight(own: &OwnBeats, sent_ms: u64) -> Sight {
        own.judge(&Beat { sent_ms, ..Beat::new_zeroed() }, own.durable, REPEAT_MS)
    }

    #[test]
    fn only_a_heartbeat_that_was_never_sent_is_a_copy() {
        let mut own = OwnBeats::default();
        go_on(&mut own, 1..4);
        assert_eq!((sight(&own, 3000), sight(&own, 3001)), (Sight::Alone, Sight::Copied));
        assert_eq!((own.next(2000), own.next(2000)), ((4, 3001), (5, 3002)), "never used twice");
        assert_eq!(own.next(9000), (6, 9000), "two copies send different times soon");
    }

    #[test]
    fn a_heartbeat_that_is_much_older_than_a_durable_one_means_an_older_lun() {
        let mut own = OwnBeats::default();
        go_on(&mut own, 1..200);
        assert_eq!(own.durable, 181_000, "one in each minute");
        assert_eq!((sight(&own, 181_000), sight(&own, 121_000), sight(&own, 120_000)), (Sight::Alone, Sight::Alone, Sight::SetBack));
        let before = own.judge(&Beat { sent_ms: 120_000, ..Beat::new_zeroed() }, 121_000, REPEAT_MS);
        assert_eq!(before, Sight::Alone, "the read was stuck, and has the content of an earlier time");
    }

    /// A write that failed or was slow may reach the LUN at any time, also after an outage of many minutes.
    #[test]
    fn a_late_write_is_no_alarm() {
        for is_quick in [None, Some(false)] {
            let mut own = OwnBeats::default();
            go_on(&mut own, 1..11);
            beat(&mut own, 11_000, is_quick);
            go_on(&mut own, 700..900);
            assert_eq!((sight(&own, 11_000), sight(&own, 10_000)), (Sight::Alone, Sight::SetBack), "{is_quick:?}");
        }
        let mut own = OwnBeats::default();
        go_on(&mut own, 1..200);
        (0..6000).for_each(|n| beat(&mut own, 200_000 + n * 100, None));
        assert_eq!(sight(&own, 199_000), Sight::Alone, "nothing newer has reached the LUN for ten minutes");
        go_on(&mut own, 900..1100);
        assert!((0..6000).all(|n| sight(&own, 200_000 + n * 100) == Sight::Alone), "also if there are too many to remember");
        assert!(own.unsettled.len() <= MAX_UNSETTLED);
    }
}
