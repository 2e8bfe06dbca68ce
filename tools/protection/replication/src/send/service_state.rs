//! The course of a service, as a pure state machine. `service.rs` performs each state, and the parent module introduces the terms.
//!
//! | state | event | next state |
//! |---|---|---|
//! | `StandingBy` | this host has the service lock, and should send | `Sending` |
//! | `Sending` | a new recovery point is delivered | `Idle` |
//! | `Sending` | a resumed recovery point is delivered, which may be old | `CheckingPlacement` |
//! | `Idle` | the next round is due, or the source is nearly full | `CheckingPlacement` |
//! | `CheckingPlacement` | no other host is better placed | `Sending` |
//! | `StandingBy`, `CheckingPlacement` | another host is better placed | `Yielding` |
//! | `Yielding`, `BackingOff` | the delay is over | `StandingBy` |
//! | any | a failure that needs a decision | `Stopped` |
//! | any | any other failure | `BackingOff` |
//!
//! Invariant: only a delivery resets the [`Backoff`]. Getting the service lock again does not.

use crate::decision::NeedsDecision;
use crate::rules::message::{Reason, Refusal};
use anyhow::Error;
use std::time::{Duration, Instant};

const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The delay after the other site has reported that it is full.
const FULL_RETRY_DELAY: Duration = Duration::from_secs(60);

/// What the service is doing. `S` is the open replica directory, which this module only passes on.
pub(super) enum State<S> {
    /// It opens the replica directory, and waits for the service lock.
    StandingBy,
    /// It makes an attempt.
    Sending(S),
    /// It waits for the next round.
    Idle { store: S, due: Instant },
    /// It looks whether the VM has moved to another host.
    CheckingPlacement(S),
    /// It releases the service lock, and gives another host the time to get it.
    Yielding,
    /// It reports the failure, and waits before it tries again.
    BackingOff { error: Error, pause: Duration },
    /// It has ended, because an administrator must decide how to go on.
    Stopped(Error),
}

/// How the work of a state has ended.
pub(super) enum Event<S> {
    Acquired(S),
    /// The next round is due one interval after the beginning of this attempt.
    DeliveredNew {
        next_due: Instant,
    },
    DeliveredResumed,
    WaitOver,
    ShouldStay,
    ShouldYield,
    Failed(Error),
}

impl<S> State<S> {
    /// # Panics
    /// The work of this state cannot end with `event`.
    pub(super) fn step(self, event: Event<S>, backoff: &mut Backoff) -> Self {
        match (self, event) {
            (_, Event::Failed(error)) if error.is::<NeedsDecision>() => Self::Stopped(error),
            (_, Event::Failed(error)) => Self::BackingOff { pause: backoff.pause_after(&error), error },

            (Self::StandingBy, Event::Acquired(store)) => Self::Sending(store),
            (Self::Sending(store), Event::DeliveredNew { next_due }) => {
                backoff.reset();
                Self::Idle { store, due: next_due }
            }
            (Self::Sending(store), Event::DeliveredResumed) => {
                backoff.reset();
                Self::CheckingPlacement(store)
            }
            (Self::Idle { store, .. }, Event::WaitOver) => Self::CheckingPlacement(store),
            (Self::CheckingPlacement(store), Event::ShouldStay) => Self::Sending(store),

            (Self::StandingBy | Self::CheckingPlacement(_), Event::ShouldYield) => Self::Yielding,
            (Self::Yielding | Self::BackingOff { .. }, Event::WaitOver) => Self::StandingBy,

            _ => unreachable!("the event does not belong to this state of a service"),
        }
    }
}

/// The pauses between failed attempts. The next target is tried soon, and the pause after the last one doubles with each pass.
pub(super) struct Backoff {
    targets: usize,
    /// The failures since the last delivery.
    failures: usize,
    /// The pause after the current pass through the targets.
    delay: Duration,
}

impl Backoff {
    pub(super) fn new(targets: usize) -> Self {
        Self { targets, failures: 0, delay: FIRST_RETRY_DELAY }
    }

    fn reset(&mut self) {
        *self = Self::new(self.targets);
    }

    fn pause_after(&mut self, error: &Error) -> Duration {
        self.failures += 1;
        let has_tried_all = self.failures.is_multiple_of(self.targets);
        let is_full = error.downcast_ref::<Refusal>().is_some_and(|refusal| refusal.code == Reason::Full);
        let pause = if is_full {
            FULL_RETRY_DELAY
        } else if has_tried_all {
            self.delay
        } else {
            FIRST_RETRY_DELAY
        };
        if has_tried_all {
            self.delay = (self.delay * 2).min(MAX_RETRY_DELAY);
        }
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::anyhow;

    fn timeout() -> Error {
        anyhow!("timeout")
    }

    fn full() -> Error {
        Refusal { code: Reason::Full, text: "full".into(), primary: None }.into()
    }

    fn describe(state: &State<()>, begun: Instant) -> String {
        match state {
            State::StandingBy => "standing by".into(),
            State::Sending(()) => "sending".into(),
            State::Idle { due, .. } => format!("idle until {:?}", *due - begun),
            State::CheckingPlacement(()) => "checking placement".into(),
            State::Yielding => "yielding".into(),
            State::BackingOff { error, pause } => format!("pausing {pause:?} after {error}"),
            State::Stopped(error) => format!("stopped: {error}"),
        }
    }

    #[test]
    fn every_transition_of_a_service() {
        let begun = Instant::now();
        let next_due = begun + Duration::from_secs(5);
        let life = [
            (Event::Failed(timeout()), "pausing 1s after timeout"),
            (Event::WaitOver, "standing by"),
            (Event::ShouldYield, "yielding"),
            (Event::WaitOver, "standing by"),
            (Event::Acquired(()), "sending"),
            // Neither yielding nor the service lock has reset the delay.
            (Event::Failed(timeout()), "pausing 2s after timeout"),
            (Event::WaitOver, "standing by"),
            (Event::Acquired(()), "sending"),
            (Event::DeliveredResumed, "checking placement"),
            (Event::Failed(timeout()), "pausing 1s after timeout"),
            (Event::WaitOver, "standing by"),
            (Event::Acquired(()), "sending"),
            (Event::DeliveredNew { next_due }, "idle until 5s"),
            (Event::Failed(timeout()), "pausing 1s after timeout"),
            (Event::WaitOver, "standing by"),
            (Event::Acquired(()), "sending"),
            (Event::DeliveredNew { next_due }, "idle until 5s"),
            (Event::WaitOver, "checking placement"),
            (Event::ShouldStay, "sending"),
            (Event::DeliveredResumed, "checking placement"),
            (Event::ShouldYield, "yielding"),
            (Event::WaitOver, "standing by"),
            (Event::Acquired(()), "sending"),
            (Event::Failed(anyhow!(NeedsDecision("diverged".into()))), "stopped: diverged"),
        ];
        let mut backoff = Backoff::new(1);
        let mut state = State::StandingBy;
        for (row, (event, expected)) in life.into_iter().enumerate() {
            state = state.step(event, &mut backoff);
            assert_eq!(describe(&state, begun), expected, "row {row}");
        }
    }

    #[test]
    fn the_pause_doubles_after_each_pass_through_the_targets() {
        let mut backoff = Backoff::new(2);
        for seconds in [1, 1, 1, 2, 1, 4, 1, 8, 1, 16, 1, 30, 1, 30] {
            assert_eq!(backoff.pause_after(&timeout()), Duration::from_secs(seconds));
        }
    }

    #[test]
    fn a_full_site_gets_a_minute_and_counts_as_tried() {
        let mut backoff = Backoff::new(2);
        for (error, seconds) in [(full(), 60), (full(), 60), (timeout(), 1), (timeout(), 2)] {
            assert_eq!(backoff.pause_after(&error), Duration::from_secs(seconds));
        }
    }
}
