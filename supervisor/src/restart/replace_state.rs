//! The course of one `luna restart` after the hand-over, as a pure state machine. `replace.rs` performs each state.
//!
//! The *upgrade* starts a successor from the new program, and the *rollback* starts one from the old program. Both get the saved state of
//! the mount. A successor that has restored it is *ready*, and changes nothing until the *commit* lets it serve.
//!
//! | state | event | next state |
//! |---|---|---|
//! | `Upgrading`, `RollingBack` | the successor is ready | `Committing` |
//! | `Upgrading` | the successor has failed | `RollingBack` |
//! | `Upgrading` | the hand-over lacks the new program | `Rescuing` |
//! | `RollingBack` | the successor has failed, perhaps in an outage of the LUN, and there is time left | `WaitingForLun` |
//! | `RollingBack` | the successor has failed otherwise | `Rescuing` |
//! | `WaitingForLun` | the delay is over | `RollingBack` |
//! | `Committing` | the successor serves | `Serving` |
//! | `Committing` | the successor has crashed or failed | `Rescuing` |
//! | `Rescuing` | a daemon serves | `Serving` |
//! | `Rescuing` | the rescue has failed, or the mount lacks the option `resume` | `Lost` |
//!
//! Invariant: no state after `Committing` starts a successor, because the saved state may be out of date by then.

use super::channel::TimeLimits;
use anyhow::{Error, anyhow};
use std::time::{Duration, Instant};

const MAX_ROLLBACK_TIME: Duration = Duration::from_millis(TimeLimits::ROLLBACK.total_ms);

/// What the supervisor is doing. `D` is a daemon, which this module only passes on.
pub(super) enum State<D> {
    /// It starts the new program, and waits until that is ready.
    Upgrading,
    /// It starts the old program, and waits until that is ready.
    RollingBack(Rollback),
    /// It waits before the next attempt to roll back. The last one has failed for this `reason`.
    WaitingForLun { rollback: Rollback, reason: String },
    /// It lets a successor serve.
    Committing { successor: D, program: Program },
    /// It has given up the saved state because of `error`, and continues as after a crash. `crashed` is a successor whose commit has failed,
    /// and which has not been reaped.
    Rescuing { error: Error, crashed: Option<D> },
    /// The restart is over, and the mount has a daemon.
    Serving { daemon: D, outcome: Outcome },
    /// The restart is over, and this host has lost the volume.
    Lost(Error),
}

/// What all attempts to roll back have in common.
pub(super) struct Rollback {
    upgrade_failure: String,
    begun: Instant,
}

/// What a successor runs.
pub(super) enum Program {
    New,
    Old { upgrade_failure: String },
}

/// How the mount has got its daemon.
pub(super) enum Outcome {
    Upgraded(Commit),
    RolledBack { commit: Commit, upgrade_failure: String },
    Rescued { error: Error },
}

/// A successor has begun to serve.
pub(super) struct Commit {
    pub(super) version: String,
    /// How long the mount has had no daemon.
    pub(super) pause_ms: u64,
}

/// Why a successor has not become ready.
pub(super) struct Failure {
    pub(super) reason: String,
    /// The LUN may only be unreachable, so another attempt may succeed.
    pub(super) may_be_outage: bool,
}

impl<E: ToString> From<E> for Failure {
    fn from(reason: E) -> Self {
        Self { reason: reason.to_string(), may_be_outage: false }
    }
}

/// How the work of a state has ended.
pub(super) enum Event<D> {
    /// The hand-over lacks the new program.
    NoProgram(Error),
    Ready(D),
    /// The successor has been reaped.
    NotReady(Failure),
    DelayOver,
    Committed(Commit),
    CommitFailed(Error),
    Rescued(D),
    RescueFailed(Error),
    /// The mount lacks the option `resume`.
    NotResumable,
}

impl<D> State<D> {
    /// # Panics
    /// The work of this state cannot end with `event`.
    pub(super) fn step(self, event: Event<D>, now: Instant) -> Self {
        match (self, event) {
            (Self::Upgrading, Event::Ready(successor)) => Self::Committing { successor, program: Program::New },
            (Self::Upgrading, Event::NotReady(failure)) => Self::RollingBack(Rollback { upgrade_failure: failure.reason, begun: now }),
            (Self::Upgrading, Event::NoProgram(error)) => Self::Rescuing { error, crashed: None },

            (Self::RollingBack(Rollback { upgrade_failure, .. }), Event::Ready(successor)) => {
                Self::Committing { successor, program: Program::Old { upgrade_failure } }
            }
            (Self::RollingBack(rollback), Event::NotReady(failure)) => Self::after_failed_rollback(rollback, failure, now),
            (Self::WaitingForLun { rollback, .. }, Event::DelayOver) => Self::RollingBack(rollback),

            (Self::Committing { successor, program }, Event::Committed(commit)) => {
                let outcome = match program {
                    Program::New => Outcome::Upgraded(commit),
                    Program::Old { upgrade_failure } => Outcome::RolledBack { commit, upgrade_failure },
                };
                Self::Serving { daemon: successor, outcome }
            }
            (Self::Committing { successor, .. }, Event::CommitFailed(error)) => Self::Rescuing { error, crashed: Some(successor) },

            (Self::Rescuing { error, .. }, Event::Rescued(daemon)) => Self::Serving { daemon, outcome: Outcome::Rescued { error } },
            (Self::Rescuing { error, .. }, Event::RescueFailed(rescue_error)) => Self::Lost(rescue_error.context(error)),
            (Self::Rescuing { error, .. }, Event::NotResumable) => Self::Lost(error),

            _ => unreachable!("the event does not belong to this state of a restart"),
        }
    }

    fn after_failed_rollback(rollback: Rollback, failure: Failure, now: Instant) -> Self {
        if failure.may_be_outage && now.duration_since(rollback.begun) < MAX_ROLLBACK_TIME {
            return Self::WaitingForLun { rollback, reason: failure.reason };
        }
        let context = format!("the new daemon failed ({}), and so did the rollback", rollback.upgrade_failure);
        Self::Rescuing { error: anyhow!(failure.reason).context(context), crashed: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Daemon = &'static str;

    /// An event, and the second of the restart in which it occurs.
    struct Timed {
        second: u64,
        event: Event<Daemon>,
    }

    fn at(second: u64, event: Event<Daemon>) -> Timed {
        Timed { second, event }
    }

    fn failed(reason: &str) -> Event<Daemon> {
        Event::NotReady(reason.into())
    }

    fn outage() -> Event<Daemon> {
        Event::NotReady(Failure { reason: "no path".into(), may_be_outage: true })
    }

    fn committed() -> Event<Daemon> {
        Event::Committed(Commit { version: "1.0".into(), pause_ms: 7 })
    }

    fn describe(state: &State<Daemon>) -> String {
        match state {
            State::Upgrading => "upgrading".into(),
            State::RollingBack(_) => "rolling back".into(),
            State::WaitingForLun { reason, .. } => format!("waiting: {reason}"),
            State::Committing { successor, .. } => format!("committing {successor}"),
            State::Rescuing { crashed, .. } => format!("rescuing after {}", crashed.unwrap_or("no commit")),
            State::Serving { daemon, outcome: Outcome::Upgraded(commit) } => format!("{daemon} serves {}", commit.version),
            State::Serving { daemon, outcome: Outcome::RolledBack { upgrade_failure, .. } } => {
                format!("{daemon} is back: {upgrade_failure}")
            }
            State::Serving { daemon, outcome: Outcome::Rescued { error } } => format!("{daemon} has joined: {error:#}"),
            State::Lost(error) => format!("lost: {error:#}"),
        }
    }

    #[test]
    fn every_transition_of_a_restart() {
        let restarts = [
            vec![(at(0, Event::Ready("new")), "committing new"), (at(0, committed()), "new serves 1.0")],
            // An upgrade does not wait for the LUN. The time of the rollback counts from its first attempt.
            vec![
                (at(100, outage()), "rolling back"),
                (at(699, outage()), "waiting: no path"),
                (at(700, Event::DelayOver), "rolling back"),
                (at(701, Event::Ready("old")), "committing old"),
                (at(701, committed()), "old is back: no path"),
            ],
            vec![
                (at(100, failed("bug")), "rolling back"),
                (at(101, outage()), "waiting: no path"),
                (at(102, Event::DelayOver), "rolling back"),
                (at(700, outage()), "rescuing after no commit"),
                (at(700, Event::NotResumable), "lost: the new daemon failed (bug), and so did the rollback: no path"),
            ],
            vec![
                (at(0, failed("bug")), "rolling back"),
                (at(0, failed("evicted")), "rescuing after no commit"),
                (at(0, Event::Rescued("old")), "old has joined: the new daemon failed (bug), and so did the rollback: evicted"),
            ],
            vec![
                (at(0, Event::Ready("new")), "committing new"),
                (at(0, Event::CommitFailed(anyhow!("crashed"))), "rescuing after new"),
                (at(0, Event::RescueFailed(anyhow!("too late"))), "lost: crashed: too late"),
            ],
            vec![(at(0, Event::NoProgram(anyhow!("missing"))), "rescuing after no commit"), (at(0, Event::NotResumable), "lost: missing")],
        ];
        let begun = Instant::now();
        for (number, restart) in restarts.into_iter().enumerate() {
            let mut state = State::Upgrading;
            for (Timed { second, event }, expected) in restart {
                state = state.step(event, begun + Duration::from_secs(second));
                assert_eq!(describe(&state), expected, "restart {number}");
            }
        }
    }
}
