//! The requests to the cluster area that have not completed.
//!
//! Invariant: a token names one request, and only until it completes. So the second completion of a request has no
//! effect.

use super::lease::BeatLease;
use crate::types::{Ms, Token};
use luna_format::Epoch;
use std::collections::BTreeMap;

/// A request that takes longer than this number of heartbeat periods is considered stuck. Another one may then be sent.
const STUCK_AFTER_BEATS: Ms = 3;
/// Maximum requests of one kind in flight, including stuck ones.
const MAX_IN_FLIGHT: usize = 4;

/// The purpose of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Op {
    Beats {
        issued: Ms,
    },
    /// `known`: index of the record that must be at `from`; 0 for none.
    Log {
        issued: Ms,
        from: u64,
        known: Epoch,
    },
    /// `known`: index of the newest record that this host knew.
    LogScan {
        issued: Ms,
        known: Epoch,
    },
    /// The registers, because the log read of `issued` could not read the block after record `known`.
    LogEnd {
        issued: Ms,
        known: Epoch,
        has_scanned: bool,
    },
    /// Records that this host has not seen one by one.
    Skipped {
        from: Epoch,
    },
    /// `durable`: time of the newest durable heartbeat of this host.
    OwnBeat {
        issued: Ms,
        durable: u64,
    },
    Beat {
        lease: BeatLease,
        role: Role,
    },
    PxOwn,
    PxWrite,
    PxAll,
    LogWrite,
    FreeBeat,
}

impl Op {
    /// When this read of the log was issued, if it is one.
    pub(super) fn log_read_issued(&self) -> Option<Ms> {
        if let Self::Log { issued, .. } | Self::LogScan { issued, .. } | Self::LogEnd { issued, .. } = self { Some(*issued) } else { None }
    }
}

/// The purpose of a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Claim,
    Asking,
    Member,
}

/// Whether a request that was sent at `sent` takes so long that it may hang on a failed path.
pub(super) fn is_stuck(sent: Ms, now: Ms, beat_ms: Ms) -> bool {
    now >= sent + STUCK_AFTER_BEATS * beat_ms
}

/// The requests in flight.
#[derive(Debug, Default)]
pub(super) struct Requests {
    ops: BTreeMap<Token, Op>,
    last: Token,
}

impl Requests {
    pub(super) fn start(&mut self, op: Op) -> Token {
        self.last += 1;
        self.ops.insert(self.last, op);
        self.last
    }

    /// The request has completed. `None` if there is no such request.
    pub(super) fn finish(&mut self, token: Token) -> Option<Op> {
        self.ops.remove(&token)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Whether such a request is in flight.
    pub(super) fn has(&self, which: impl Fn(&Op) -> bool) -> bool {
        self.ops.values().any(which)
    }

    /// When the oldest request of a kind was sent that is in flight. `sent`: see [`Self::may_add`].
    pub(super) fn oldest(&self, sent: impl Fn(&Op) -> Option<Ms>) -> Option<Ms> {
        self.ops.values().filter_map(sent).min()
    }

    /// Whether another request of a kind may be sent: none is in flight, or only stuck ones, and not too many. `sent` is
    /// the time when a request of that kind was sent, and `None` for other kinds.
    pub(super) fn may_add(&self, sent: impl Fn(&Op) -> Option<Ms>, now: Ms, beat_ms: Ms) -> bool {
        let same: Vec<Ms> = self.ops.values().filter_map(sent).collect();
        same.len() < MAX_IN_FLIGHT && same.iter().all(|at| is_stuck(*at, now, beat_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// On a SAN, a request can wait a minute on a failed path, while the next one takes another path.
    #[test]
    fn stuck_requests_delay_the_next_one_only_a_little() {
        let mut r = Requests::default();
        let beats = |o: &Op| if let Op::Beats { issued } = o { Some(*issued) } else { None };
        let mut now = 1000;
        let first = r.start(Op::Beats { issued: now });
        r.start(Op::PxAll);
        for _ in 1..MAX_IN_FLIGHT {
            assert!(!r.may_add(beats, now + STUCK_AFTER_BEATS * 100 - 1, 100));
            now += STUCK_AFTER_BEATS * 100;
            assert!(r.may_add(beats, now, 100));
            r.start(Op::Beats { issued: now });
        }
        assert!(!r.may_add(beats, now + 100_000, 100), "the path may never return");
        assert!(r.finish(first).is_some() && r.finish(first).is_none());
        assert!(r.may_add(beats, now + 100_000, 100));
    }
}
