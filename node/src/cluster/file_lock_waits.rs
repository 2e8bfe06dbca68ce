//! Makes a request for a file lock wait if the lock belongs to a host that may have failed.
//!
//! QEMU never waits for a lock. A VM that is restarted after the failure of its host would be refused, and nothing would tell the cluster
//! that the host is needed. Such a refusal is therefore withheld until the holder answers again, or is evicted.
//!
//! On a volume with the option `resume`, requests that are prepared to wait also stand back for a moment after an eviction. A host whose daemon
//! has only crashed can then retake its locks, and its processes need not fail.
//!
//! Invariant: every request gets exactly one result, which the master has given for that same request, unless it is cancelled. So no lock is granted here.

use luna_dlm::posix::{Op, PosixError, PosixResult};
use luna_dlm::{Input, Name};
use luna_format::Slot;
use std::collections::BTreeMap;

/// Marks the token of a query for the holder that blocks a request.
const PROBE: u64 = 1 << 63;
/// How long requests stand back after each step of a failed host's return: its recovery and its joining.
const RETURN_STEP_MS: u64 = 3000;
/// The limit from its eviction on, because they may be waiting for the lock of another host.
const MAX_RETURN_MS: u64 = 20_000;

/// What the membership core knows about the other members (bit = slot).
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Holders {
    /// Those that this host would evict if they stayed silent.
    pub(super) evictable: u64,
    /// Those of them whose heartbeats are missing.
    pub(super) late: u64,
}

/// What the router must do.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    Reply(u64, PosixResult),
    Submit(Input),
    /// Make this host send any message.
    Ping(Slot),
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    AtMaster,
    /// It was refused, and the holder is not known yet.
    Refused,
    /// The holder has been pinged, because it may have failed since its last heartbeat.
    Verifying(Slot, PosixResult),
    /// The holder is late.
    Withheld(Slot),
    /// It is being cancelled at the master, in order to stand back.
    Recalled(Grace),
    StandingBack(Grace),
}

/// The time in which a failed host may retake its locks.
#[derive(Clone, Copy, Debug)]
struct Grace {
    until_ms: u64,
    limit_ms: u64,
}

#[derive(Debug)]
struct Request {
    name: Name,
    op: Op,
    since_ms: u64,
    stage: Stage,
    /// When the query for the holder was sent, if it has no reply yet.
    probed_ms: Option<u64>,
    /// The holder that the last query has found.
    holder: Option<Slot>,
}

impl Request {
    fn is_blocking(&self) -> bool {
        matches!(self.op, Op::Set { wait: true, .. })
    }

    fn probe(&mut self, token: u64, now_ms: u64) -> Option<Action> {
        let Op::Set { lock, .. } = self.op else { return None };
        self.probed_ms = Some(now_ms);
        Some(Action::Submit(Input::Posix { token: token | PROBE, name: self.name, op: Op::Get(lock) }))
    }
}

fn contains(slots: u64, slot: Slot) -> bool {
    slots.checked_shr(slot.into()).is_some_and(|bits| bits & 1 == 1)
}

/// The file lock requests of this host that have no result yet.
#[derive(Debug, Default)]
pub(super) struct FileLockWaits(BTreeMap<u64, Request>);

impl FileLockWaits {
    pub(super) fn add(&mut self, token: u64, name: Name, op: Op, now_ms: u64) {
        self.0.insert(token, Request { name, op, since_ms: now_ms, stage: Stage::AtMaster, probed_ms: None, holder: None });
    }

    /// A host that may resume its files was evicted. Call it before the lock manager learns of that.
    pub(super) fn stand_back(&mut self, now_ms: u64) -> Vec<Action> {
        let grace = Grace { until_ms: now_ms + MAX_RETURN_MS, limit_ms: now_ms + MAX_RETURN_MS };
        let waiting = self.0.iter_mut().filter(|(_, request)| request.is_blocking() && matches!(request.stage, Stage::AtMaster));
        let recall = |(token, request): (&u64, &mut Request)| {
            request.stage = Stage::Recalled(grace);
            Action::Submit(Input::PosixCancel { token: *token })
        };
        waiting.map(recall).collect()
    }

    /// The membership has changed, and no host awaits recovery.
    pub(super) fn note_progress(&mut self, now_ms: u64) {
        for request in self.0.values_mut() {
            if let Stage::Recalled(grace) | Stage::StandingBack(grace) = &mut request.stage {
                grace.until_ms = grace.limit_ms.min(now_ms + RETURN_STEP_MS);
            }
        }
    }

    /// The application no longer waits.
    pub(super) fn cancel(&mut self, token: u64) -> Option<Action> {
        let request = self.0.get_mut(&token)?;
        match request.stage {
            Stage::StandingBack(_) => return Some(self.reply(token, Err(PosixError::Interrupted))),
            Stage::Recalled(_) => request.stage = Stage::AtMaster,
            _ => {}
        }
        None
    }

    /// The master has replied.
    pub(super) fn answered(&mut self, token: u64, result: PosixResult, holders: impl Fn() -> Holders, now_ms: u64) -> Option<Action> {
        let is_probe = token & PROBE != 0;
        let token = token & !PROBE;
        let request = self.0.get_mut(&token)?;
        if let (Stage::Recalled(grace), false, Err(PosixError::Interrupted)) = (request.stage, is_probe, result) {
            request.stage = Stage::StandingBack(grace);
            return None;
        }
        let holder = result.ok().flatten().map(|lock| lock.owner.slot);
        if is_probe {
            request.probed_ms = None;
            request.holder = holder;
            if !matches!(request.stage, Stage::Refused) {
                return None;
            }
        }
        match holder {
            Some(slot) if contains(holders().late, slot) => {
                request.stage = Stage::Withheld(slot);
                None
            }
            // The holder may have been recovered between the two replies.
            None if is_probe && result.is_ok() => {
                request.stage = Stage::AtMaster;
                Some(Action::Submit(Input::Posix { token, name: request.name, op: request.op }))
            }
            _ if is_probe => Some(self.reply(token, Err(PosixError::WouldBlock))),
            Some(slot) if contains(holders().evictable, slot) => {
                request.stage = Stage::Verifying(slot, result);
                Some(Action::Ping(slot))
            }
            None if result == Err(PosixError::WouldBlock) && holders().late != 0 => {
                request.stage = Stage::Refused;
                request.probe(token, now_ms)
            }
            _ => Some(self.reply(token, result)),
        }
    }

    fn reply(&mut self, token: u64, result: PosixResult) -> Action {
        self.0.remove(&token);
        Action::Reply(token, result)
    }

    /// The membership core of this host has sent a message, so its locks are in use.
    pub(super) fn heard_from(&mut self, sender: Slot) -> Vec<Action> {
        let mut replies = Vec::new();
        self.0.retain(|token, request| match request.stage {
            Stage::Verifying(slot, result) if slot == sender => {
                replies.push(Action::Reply(*token, result));
                false
            }
            _ => true,
        });
        replies
    }

    /// Called periodically. A holder that has ignored a ping since `unanswered_since_ms` but is not late must be alive.
    pub(super) fn review(&mut self, holders: Holders, unanswered_since_ms: u64, now_ms: u64) -> Vec<Action> {
        let mut actions = Vec::new();
        self.0.retain(|&token, request| {
            match request.stage {
                Stage::Verifying(slot, _) | Stage::Withheld(slot) if contains(holders.late, slot) => request.stage = Stage::Withheld(slot),
                Stage::Verifying(slot, result) if contains(holders.evictable, slot) => {
                    if request.since_ms <= unanswered_since_ms {
                        actions.push(Action::Reply(token, result));
                        return false;
                    }
                }
                Stage::StandingBack(grace) if now_ms < grace.until_ms => {}
                // If the holder was evicted, the master answers after its recovery.
                Stage::Verifying(..) | Stage::Withheld(_) | Stage::StandingBack(_) => {
                    request.stage = Stage::AtMaster;
                    actions.push(Action::Submit(Input::Posix { token, name: request.name, op: request.op }));
                }
                Stage::AtMaster if request.is_blocking() && holders.late != 0 && request.probed_ms.is_none() => {
                    actions.extend(request.probe(token, now_ms));
                }
                Stage::AtMaster | Stage::Refused | Stage::Recalled(_) => {}
            }
            true
        });
        actions
    }

    /// The tokens of the requests from before `before_ms` that wait for one of the `late` members. Waiting hours for a live holder is normal.
    pub(super) fn stuck_requests(&self, late: u64, before_ms: u64) -> Vec<u64> {
        let is_stuck = |request: &Request| {
            let has_late_holder = request.holder.is_some_and(|slot| contains(late, slot));
            !request.is_blocking() || has_late_holder || request.probed_ms.is_some_and(|at| at <= before_ms)
        };
        self.0.iter().filter(|(_, request)| request.since_ms <= before_ms && is_stuck(request)).map(|(token, _)| *token).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_dlm::posix::{Owner, PosixLock};

    const HEALTHY: Holders = Holders { evictable: 0b110, late: 0 };
    const ONE_IS_LATE: Holders = Holders { late: 0b010, ..HEALTHY };
    const ONE_IS_EVICTED: Holders = Holders { evictable: 0b100, late: 0 };

    fn lock_of(slot: Slot) -> PosixLock {
        PosixLock::flock(Owner { slot, id: 1 }, true, 1)
    }

    fn waiting_for(op: Op) -> FileLockWaits {
        let mut waits = FileLockWaits::default();
        waits.add(7, Name::default(), op, 100);
        waits
    }

    fn submit(token: u64, op: Op) -> Action {
        Action::Submit(Input::Posix { token, name: Name::default(), op })
    }

    #[test]
    fn a_waiter_stands_back_while_a_crashed_host_returns() {
        let op = Op::Set { lock: lock_of(0), wait: true };
        let interrupted = Err(PosixError::Interrupted);
        let recalled = || {
            let mut waits = waiting_for(op);
            waits.add(8, Name::default(), Op::Get(lock_of(0)), 100);
            assert_eq!(waits.stand_back(1000), [Action::Submit(Input::PosixCancel { token: 7 })], "QEMU's tests are never delayed");
            waits
        };
        for (steps_ms, end_ms) in [(&[2000, 4000][..], 7000), (&[], 21_000), (&[20_000], 21_000)] {
            let mut waits = recalled();
            assert_eq!(waits.answered(7, interrupted, || ONE_IS_EVICTED, 1001), None);
            steps_ms.iter().for_each(|now_ms| waits.note_progress(*now_ms));
            assert_eq!(waits.review(ONE_IS_EVICTED, 0, end_ms - 1), []);
            assert_eq!(waits.review(ONE_IS_EVICTED, 0, end_ms), [submit(7, op)]);
        }
        assert_eq!(recalled().answered(7, Ok(None), || ONE_IS_EVICTED, 1001), Some(Action::Reply(7, Ok(None))), "it was granted already");
        for is_cancelled_first in [true, false] {
            let mut waits = recalled();
            let early = is_cancelled_first.then(|| waits.cancel(7)).flatten();
            let replies = [early, waits.answered(7, interrupted, || ONE_IS_EVICTED, 1001), waits.cancel(7)];
            assert_eq!(replies.into_iter().flatten().collect::<Vec<_>>(), [Action::Reply(7, interrupted)]);
        }
    }

    #[test]
    fn a_conflict_is_reported_once_its_holder_has_shown_life() {
        let conflict = Ok(Some(lock_of(1)));
        for answers_ping in [true, false] {
            let mut waits = waiting_for(Op::Get(lock_of(0)));
            assert_eq!(waits.answered(7, conflict, || HEALTHY, 101), Some(Action::Ping(1)));
            assert!(waits.heard_from(2).is_empty() && waits.review(HEALTHY, 99, 200).is_empty());
            let replies = if answers_ping { waits.heard_from(1) } else { waits.review(HEALTHY, 100, 3000) };
            assert_eq!(replies, [Action::Reply(7, conflict)]);
            assert!(waits.0.is_empty());
        }
    }

    #[test]
    fn a_query_is_repeated_after_the_eviction_of_a_holder_that_had_just_failed() {
        let op = Op::Get(lock_of(0));
        let mut waits = waiting_for(op);
        waits.answered(7, Ok(Some(lock_of(1))), || HEALTHY, 101);
        assert!(waits.review(ONE_IS_LATE, 100, 4000).is_empty() && waits.stuck_requests(ONE_IS_LATE.late, 1000).len() == 1);
        assert_eq!(waits.review(ONE_IS_EVICTED, 100, 13_000), [submit(7, op)]);
        assert_eq!(waits.answered(7, Ok(None), || ONE_IS_EVICTED, 13_001), Some(Action::Reply(7, Ok(None))));
    }

    #[test]
    fn a_refusal_is_withheld_only_if_the_holder_is_late() {
        let refusal = Err(PosixError::WouldBlock);
        for (holder, expected) in [(1, None), (2, Some(Action::Reply(7, refusal)))] {
            let mut waits = waiting_for(Op::Set { lock: lock_of(0), wait: false });
            assert_eq!(waits.answered(7, refusal, || ONE_IS_LATE, 101), Some(submit(7 | PROBE, Op::Get(lock_of(0)))));
            assert_eq!(waits.answered(7 | PROBE, Ok(Some(lock_of(holder))), || ONE_IS_LATE, 102), expected);
        }
    }

    #[test]
    fn a_long_wait_for_a_live_holder_needs_no_eviction() {
        for (holder, is_stuck) in [(1, true), (2, false)] {
            let mut waits = waiting_for(Op::Set { lock: lock_of(0), wait: true });
            assert_eq!(waits.review(ONE_IS_LATE, 0, 9000), [submit(7 | PROBE, Op::Get(lock_of(0)))]);
            assert_eq!(waits.answered(7 | PROBE, Ok(Some(lock_of(holder))), || ONE_IS_LATE, 9001), None);
            assert_eq!(waits.stuck_requests(ONE_IS_LATE.late, 20_000).contains(&7), is_stuck);
        }
    }
}
