//! Finds out whether a LUN is a copy by asking its members, before a host writes to it.
//!
//! A copy lists the members of the original, and their heartbeats stand still. So do those of hosts that have lost their paths. To tell the
//! two apart, the caller asks each member for the time of its last successful heartbeat, then reads the heartbeats on its own LUN, and gives
//! both to [`Inquiry::judge`]. It repeats this every few heartbeat periods, and stops as soon as any member writes to its LUN.
//!
//! | the member | this LUN | verdict |
//! |---|---|---|
//! | keeps completing heartbeats | does not show them | [`Verdict::Copy`] |
//! | has completed no further one | shows its last one | [`Verdict::NoEvidence`]: it has lost its paths |
//! | has completed no further one | does not show its last one | [`Verdict::Unclear`]: a copy, or the target has lost its write cache |
//! | does not tell its last heartbeat | | [`Verdict::Unclear`] |
//! | does not answer | | [`Verdict::NoEvidence`] |
//!
//! Invariant: the original is never called a copy, because a write that has completed is visible to every later read. A copy may go
//! unnoticed, so a host that is not sure of its LUN powers none of these members off ([`crate::Doubts`]).

use luna_format::cluster::{BEAT_JOINING, Beat};
use luna_format::{Incarnation, Slot};
use std::collections::BTreeMap;

/// How often a member must report a newer heartbeat that the LUN lacks. One is not enough: a kernel may write an old heartbeat again after a
/// path failure, which hides the newer one.
const MIN_MISSED_HEARTBEATS: u32 = 2;

/// What a running host of the volume says about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer {
    /// Its slot.
    pub slot: Slot,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// [`Beat::sent_ms`] of its newest heartbeat whose write has succeeded; `None` if it does not tell.
    pub written_ms: Option<u64>,
}

/// What the answers say about the LUN, in ascending order of evidence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// Nothing suggests a copy.
    NoEvidence,
    /// The host runs, and may write its heartbeats elsewhere.
    Unclear,
    /// The host writes its heartbeats to another LUN.
    Copy,
}

/// The newest heartbeat that a host has reported, and how often it has advanced without reaching the LUN.
#[derive(Clone, Copy, Debug)]
struct Progress {
    written_ms: u64,
    missed: u32,
}

/// The answers of earlier rounds.
#[derive(Debug, Default)]
pub struct Inquiry {
    hosts: BTreeMap<(Slot, Incarnation), Progress>,
}

impl Inquiry {
    /// Judges an answer by the heartbeats of all slots, which must have been read after it arrived.
    pub fn judge(&mut self, answer: Answer, heartbeats: &[Option<Beat>]) -> Verdict {
        let Some(written_ms) = answer.written_ms else { return Verdict::Unclear };
        let host = (answer.slot, answer.incarnation);
        let on_lun = heartbeats.get(usize::from(answer.slot)).copied().flatten();
        let is_its_own = |beat: &Beat| beat.incarnation == answer.incarnation || beat.state == BEAT_JOINING;
        if on_lun.filter(is_its_own).is_some_and(|beat| beat.sent_ms >= written_ms) {
            self.hosts.remove(&host);
            return Verdict::NoEvidence;
        }
        let progress = self.hosts.entry(host).or_insert(Progress { written_ms, missed: 0 });
        if written_ms > progress.written_ms {
            *progress = Progress { written_ms, missed: progress.missed + 1 };
        }
        if progress.missed >= MIN_MISSED_HEARTBEATS { Verdict::Copy } else { Verdict::Unclear }
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Copy, NoEvidence, Unclear};
    use super::*;
    use luna_format::cluster::BEAT_MEMBER;
    use zerocopy::FromZeros;

    #[test]
    fn only_heartbeats_that_keep_missing_the_lun_prove_a_copy() {
        let heartbeats = [Some(Beat { incarnation: 4, sent_ms: 100, state: BEAT_MEMBER, ..Beat::new_zeroed() })];
        let verdicts = |incarnation, reported: [Option<u64>; 3]| {
            let mut inquiry = Inquiry::default();
            reported.map(|written_ms| inquiry.judge(Answer { slot: 0, incarnation, written_ms }, &heartbeats))
        };
        assert_eq!(verdicts(4, [Some(500), Some(900), Some(1300)]), [Unclear, Unclear, Copy]);
        assert_eq!(verdicts(5, [Some(10), Some(20), Some(30)]), [Unclear, Unclear, Copy], "it has rebooted since the copy was made");
        assert_eq!(verdicts(4, [Some(100); 3]), [NoEvidence; 3], "it has lost its paths");
        assert_eq!(verdicts(4, [Some(500); 3]), [Unclear; 3], "the target may have lost its last heartbeat");
        assert_eq!(verdicts(4, [None; 3]), [Unclear; 3], "it does not tell");
    }
}
