//! The lease: until when this host may use the LUN.
//!
//! Invariant: a member acts only on a heartbeat whose write had completed before a log read was issued that still lists
//! this host. Hosts that evict do the opposite: first EVICT, then a read of the heartbeats. So either they see the
//! heartbeat, or this host sees EVICT. A host that wakes up cannot miss both.

use crate::types::Ms;

/// What one heartbeat allows if it counts: to use the LUN for `acts_ms` from `sent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BeatLease {
    pub(super) sent: Ms,
    pub(super) acts_ms: Ms,
}

/// The lease of this host.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Lease {
    /// From the newest heartbeat that counts.
    valid: Option<BeatLease>,
    /// From a newer heartbeat, with the time when its write completed.
    unconfirmed: Option<(BeatLease, Ms)>,
}

impl Lease {
    /// The heartbeat of a claim is on the LUN. It counts immediately: a host that is in no record cannot be evicted, and the
    /// others wait until its claim has been silent for W.
    pub(super) fn claim_written(&mut self, beat: BeatLease) {
        self.valid = Some(beat);
    }

    /// The heartbeat of a member is on the LUN. It counts after a later log read.
    pub(super) fn beat_written(&mut self, beat: BeatLease, now: Ms) {
        // Keep an older unconfirmed heartbeat. If each new one replaced it, none would ever be confirmed.
        self.unconfirmed.get_or_insert((beat, now));
    }

    /// A log read that was issued at `issued` still lists this host as the owner of its slot.
    pub(super) fn confirm(&mut self, issued: Ms) {
        if let Some((beat, _)) = self.unconfirmed.take_if(|(_, written)| issued >= *written)
            && self.valid.is_none_or(|old| old.sent < beat.sent)
        {
            self.valid = Some(beat);
        }
    }

    /// When the lease ends; `None` if no heartbeat counts yet. `acts_ms` is the time that the current settings allow.
    pub(super) fn end_ms(&self, acts_ms: Ms) -> Option<Ms> {
        // A shorter lease from a new setting applies immediately: the next heartbeat announces it, and the other hosts use
        // it.
        self.valid.map(|l| l.sent + l.acts_ms.min(acts_ms))
    }

    /// Whether a heartbeat is on the LUN, confirmed or not.
    pub(super) fn has_beat(&self) -> bool {
        self.valid.is_some() || self.unconfirmed.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACTS_MS: Ms = 800;

    fn beat(sent: Ms) -> BeatLease {
        BeatLease { sent, acts_ms: ACTS_MS }
    }

    #[test]
    fn a_heartbeat_counts_only_after_a_later_log_read() {
        let mut lease = Lease::default();
        assert!(!lease.has_beat());
        lease.beat_written(beat(100), 130);
        assert!(lease.has_beat());
        lease.confirm(129);
        assert_eq!(lease.end_ms(ACTS_MS), None, "the read may have missed an EVICT that was written before the heartbeat");
        lease.confirm(130);
        assert_eq!(lease.end_ms(ACTS_MS), Some(100 + ACTS_MS), "from the time of sending, not of completion");
    }

    /// Heartbeats may complete faster than log reads.
    #[test]
    fn a_newer_heartbeat_does_not_delay_the_confirmation() {
        let mut lease = Lease::default();
        lease.beat_written(beat(100), 130);
        lease.beat_written(beat(200), 230);
        lease.confirm(150);
        assert_eq!(lease.end_ms(ACTS_MS), Some(100 + ACTS_MS));
        lease.confirm(300);
        assert_eq!(lease.end_ms(ACTS_MS), Some(100 + ACTS_MS), "the second heartbeat was not kept");
        lease.beat_written(beat(310), 320);
        lease.confirm(320);
        assert_eq!(lease.end_ms(ACTS_MS), Some(310 + ACTS_MS));
    }

    /// A write that hung on a failed path may complete after a newer one.
    #[test]
    fn a_late_heartbeat_does_not_shorten_the_lease() {
        let mut lease = Lease::default();
        lease.beat_written(beat(500), 510);
        lease.confirm(510);
        lease.beat_written(beat(100), 600);
        lease.confirm(600);
        assert_eq!(lease.end_ms(ACTS_MS), Some(500 + ACTS_MS));
    }

    #[test]
    fn a_shorter_setting_applies_at_once_and_a_longer_one_with_the_next_heartbeat() {
        let mut lease = Lease::default();
        lease.claim_written(beat(100));
        assert_eq!(lease.end_ms(300), Some(400));
        assert_eq!(lease.end_ms(5000), Some(100 + ACTS_MS));
    }
}
