//! The course of one rescue, as a pure state machine. `rescue.rs` performs each state.
//!
//! A *rescue* gives a mount with the option `resume` a new daemon after a crash, an eviction or a failed restart. To *bury* a daemon is to
//! cut its attached images off from the LUN, reap it, and have the kernel resend the requests that it has not answered. A *candidate* is a
//! new daemon that joins the cluster and reclaims the open files. It serves after the *commit*.
//!
//! | state | event | next state |
//! |---|---|---|
//! | `BuryingPrevious`, `BuryingCrashed` | the daemon is buried | `Starting`; `GaveUp` if that cause has occurred too often |
//! | `StoppingImages` | no attached image reaches the LUN | `Starting` |
//! | `Starting` | a candidate runs | `Joining` |
//! | `Joining` | it is ready | `Committing` |
//! | `Joining` | it has failed, perhaps in an outage of the LUN | `BuryingBlocked` |
//! | `Joining` | it has failed otherwise | `GaveUp` |
//! | `Committing` | it serves | `Serving` |
//! | `Joining`, `Committing` | it has crashed or was evicted | `BuryingCrashed` |
//! | `BuryingBlocked` | it is buried | `Pausing` |
//! | `Pausing` | the delay is over | `Starting` |
//! | any | a system call has failed, the time is up, or the volume was unmounted | `GaveUp` |
//!
//! Invariant: `Starting` follows only when the daemon before was reaped, and none of its attached images reaches the LUN any more.

use super::channel::Rescue;
use anyhow::{Error, anyhow};
use std::fmt;

/// A bug that a request triggers would crash every daemon, and a broken LUN would evict each of them. So both are limited within this time.
const HISTORY_MS: u64 = 600_000;
const MAX_CRASHES: usize = 1;
const MAX_EVICTIONS: usize = 10;

/// What the supervisor is doing. `D` is a daemon, which this module only passes on.
pub(super) enum State<'a, D> {
    /// It buries the daemon that has served. A rescue begins here after a crash or an eviction.
    BuryingPrevious(&'a D),
    /// It cuts attached images off from the LUN. A rescue begins here after a failed restart, which has reaped all its daemons.
    StoppingImages,
    /// It starts a candidate.
    Starting(Attempt),
    /// It waits for the candidate to become ready or to fail.
    Joining { candidate: D, attempt: Attempt },
    /// It lets the candidate serve.
    Committing { candidate: D, attempt: Attempt },
    /// It buries a candidate that has met an outage. That counts against no limit.
    BuryingBlocked { candidate: D, attempt: Attempt },
    /// It waits before the next candidate.
    Pausing(Attempt),
    /// It buries a candidate that has crashed or was evicted.
    BuryingCrashed { candidate: D, attempt: Attempt },
    /// The rescue is over, and the mount has a daemon.
    Serving(D),
    /// The rescue is over, and this host has lost the volume.
    GaveUp(Error),
}

/// What each candidate inherits from the one before it.
pub(super) struct Attempt {
    /// Why the rescue has begun. The end of a candidate does not change that.
    pub(super) cause: Cause,
    /// What to report if the time runs out while the candidate joins.
    pub(super) obstacle: String,
}

impl Attempt {
    fn first(cause: Cause) -> Self {
        Self { cause, obstacle: "the new daemon is still waiting for the LUN or for the other hosts".to_owned() }
    }
}

/// Why a mount has lost its daemon.
#[derive(Clone, Copy)]
pub(super) enum Cause {
    Exit(Exit),
    FailedRestart,
}

/// How a daemon has exited without an unmount.
#[derive(Clone, Copy)]
pub(super) enum Exit {
    Crash,
    Eviction,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Exit(Exit::Crash) => "a crash of the daemon",
            Self::Exit(Exit::Eviction) => "an eviction",
            Self::FailedRestart => "a failed restart",
        })
    }
}

/// How the work of a state has ended.
pub(super) enum Event<D> {
    /// The work has succeeded, and has no result.
    Done,
    /// A daemon that counts against the limits is buried. `now_ms` is the time since boot.
    Buried {
        exit: Exit,
        now_ms: u64,
    },
    Started(D),
    Ready,
    /// The candidate has reported why it exits.
    Failed {
        reason: String,
        may_be_outage: bool,
    },
    /// The candidate has exited without a report, or has failed in its commit.
    Crashed,
    /// The supervisor cannot continue.
    Error(Error),
}

impl<D> State<'_, D> {
    /// Adds each crash and eviction to `history`, which outlives the rescue.
    ///
    /// # Panics
    /// The work of this state cannot end with `event`.
    pub(super) fn step(self, event: Event<D>, history: &mut Rescue) -> Self {
        match (self, event) {
            (_, Event::Error(error)) => Self::GaveUp(error),

            (Self::BuryingPrevious(_), Event::Buried { exit, now_ms }) => {
                Self::start_unless_too_often(Attempt::first(Cause::Exit(exit)), exit, now_ms, history)
            }
            (Self::StoppingImages, Event::Done) => Self::Starting(Attempt::first(Cause::FailedRestart)),
            (Self::Starting(attempt), Event::Started(candidate)) => Self::Joining { candidate, attempt },

            (Self::Joining { candidate, attempt }, Event::Ready) => Self::Committing { candidate, attempt },
            (Self::Committing { candidate, .. }, Event::Done) => Self::Serving(candidate),

            (Self::Joining { candidate, attempt }, Event::Failed { reason, may_be_outage: true }) => {
                Self::BuryingBlocked { candidate, attempt: Attempt { obstacle: reason, ..attempt } }
            }
            (Self::Joining { .. }, Event::Failed { reason, may_be_outage: false }) => Self::GaveUp(anyhow!(reason)),
            (Self::BuryingBlocked { attempt, .. }, Event::Done) => Self::Pausing(attempt),
            (Self::Pausing(attempt), Event::Done) => Self::Starting(attempt),

            (Self::Joining { candidate, attempt } | Self::Committing { candidate, attempt }, Event::Crashed) => {
                Self::BuryingCrashed { candidate, attempt }
            }
            (Self::BuryingCrashed { attempt, .. }, Event::Buried { exit, now_ms }) => {
                Self::start_unless_too_often(attempt, exit, now_ms, history)
            }

            _ => unreachable!("the event does not belong to this state of a rescue"),
        }
    }

    fn start_unless_too_often(attempt: Attempt, exit: Exit, now_ms: u64, history: &mut Rescue) -> Self {
        let times = history.times_of(exit);
        times.retain(|at_ms| now_ms < at_ms + HISTORY_MS);
        times.push(now_ms);
        let limit = match exit {
            Exit::Crash => MAX_CRASHES,
            Exit::Eviction => MAX_EVICTIONS,
        };
        if times.len() > limit {
            return Self::GaveUp(anyhow!("{} has occurred {} times within ten minutes", Cause::Exit(exit), times.len()));
        }
        Self::Starting(attempt)
    }
}

impl Rescue {
    /// When daemons have recently exited in this way, in milliseconds since boot.
    pub(super) fn times_of(&mut self, exit: Exit) -> &mut Vec<u64> {
        match exit {
            Exit::Crash => &mut self.crashes,
            Exit::Eviction => &mut self.evictions,
        }
    }

    /// Until this time since boot, another crash would end the mount.
    pub(super) fn crash_is_fatal_until_ms(&self) -> u64 {
        self.crashes.last().map_or(0, |at_ms| at_ms + HISTORY_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Daemon = &'static str;

    const PREVIOUS: Daemon = "previous";
    const FIRST_OBSTACLE: &str = "the new daemon is still waiting for the LUN or for the other hosts";

    fn buried(exit: Exit, now_ms: u64) -> Event<Daemon> {
        Event::Buried { exit, now_ms }
    }

    fn failed(reason: &str) -> Event<Daemon> {
        Event::Failed { reason: reason.into(), may_be_outage: false }
    }

    fn outage() -> Event<Daemon> {
        Event::Failed { reason: "no path".into(), may_be_outage: true }
    }

    fn describe(state: &State<'_, Daemon>) -> String {
        match state {
            State::BuryingPrevious(daemon) => format!("burying {daemon}"),
            State::StoppingImages => "stopping images".into(),
            State::Starting(attempt) => format!("starting after {}", attempt.cause),
            State::Joining { candidate, attempt } if attempt.obstacle == FIRST_OBSTACLE => format!("{candidate} joins"),
            State::Joining { candidate, attempt } => format!("{candidate} joins despite {}", attempt.obstacle),
            State::Committing { candidate, .. } => format!("committing {candidate}"),
            State::BuryingBlocked { candidate, .. } => format!("burying blocked {candidate}"),
            State::Pausing(_) => "pausing".into(),
            State::BuryingCrashed { candidate, .. } => format!("burying crashed {candidate}"),
            State::Serving(daemon) => format!("{daemon} serves"),
            State::GaveUp(error) => format!("gave up: {error:#}"),
        }
    }

    #[test]
    fn every_transition_of_a_rescue() {
        let after_crash = vec![
            (buried(Exit::Crash, 0), "starting after a crash of the daemon"),
            (Event::Started("a"), "a joins"),
            (outage(), "burying blocked a"),
            (Event::Done, "pausing"),
            (Event::Done, "starting after a crash of the daemon"),
            (Event::Started("b"), "b joins despite no path"),
            (Event::Crashed, "burying crashed b"),
            (buried(Exit::Eviction, 1), "starting after a crash of the daemon"),
            (Event::Started("c"), "c joins despite no path"),
            (Event::Ready, "committing c"),
            (Event::Done, "c serves"),
        ];
        let after_restart = vec![
            (Event::Done, "starting after a failed restart"),
            (Event::Started("a"), "a joins"),
            (Event::Ready, "committing a"),
            (Event::Crashed, "burying crashed a"),
            (buried(Exit::Crash, 0), "starting after a failed restart"),
            (Event::Started("b"), "b joins"),
            (Event::Crashed, "burying crashed b"),
            (buried(Exit::Crash, 1), "gave up: a crash of the daemon has occurred 2 times within ten minutes"),
        ];
        let refused = vec![
            (buried(Exit::Eviction, 0), "starting after an eviction"),
            (Event::Started("a"), "a joins"),
            (failed("another volume"), "gave up: another volume"),
        ];
        let stuck = vec![(Event::Error(anyhow!("stuck")), "gave up: stuck")];
        let rescues = [
            (State::BuryingPrevious(&PREVIOUS), after_crash),
            (State::StoppingImages, after_restart),
            (State::BuryingPrevious(&PREVIOUS), refused),
            (State::BuryingPrevious(&PREVIOUS), stuck),
        ];
        for (number, (mut state, rescue)) in rescues.into_iter().enumerate() {
            let mut history = Rescue::default();
            for (event, expected) in rescue {
                state = state.step(event, &mut history);
                assert_eq!(describe(&state), expected, "rescue {number}");
            }
        }
    }

    #[test]
    fn a_mount_survives_one_crash_and_ten_evictions_within_ten_minutes() {
        let table = [
            (Exit::Crash, 1, 599_999, "gave up: a crash of the daemon has occurred 2 times within ten minutes"),
            (Exit::Crash, 1, 600_000, "starting after a crash of the daemon"),
            (Exit::Eviction, 9, 599_999, "starting after an eviction"),
            (Exit::Eviction, 10, 599_999, "gave up: an eviction has occurred 11 times within ten minutes"),
            (Exit::Eviction, 10, 600_000, "starting after an eviction"),
        ];
        for (exit, earlier_exits, now_ms, expected) in table {
            let mut history = Rescue::default();
            *history.times_of(exit) = vec![0; earlier_exits];
            let state = State::BuryingPrevious(&PREVIOUS).step(buried(exit, now_ms), &mut history);
            assert_eq!(describe(&state), expected);
            let fatal_until_ms = match exit {
                Exit::Crash => now_ms + 600_000,
                Exit::Eviction => 0,
            };
            assert_eq!(history.crash_is_fatal_until_ms(), fatal_until_ms);
        }
    }
}
