//! The life of one job in the queue, as a pure state machine. The parent module introduces the terms.
//!
//! | state | event | next state |
//! |---|---|---|
//! | `Ready`, or `Resting` once its time is over | a turn begins | `Running` |
//! | `Running` | new work is requested or reported | `RunningWithNewWork` |
//! | `Running` | the turn ends as `Done` | the job leaves the queue |
//! | `Running` | the turn ends as `Postponed` | `Postponed` |
//! | `RunningWithNewWork` | the turn ends as `Done` or `Postponed` | `Ready` |
//! | either of the two | the turn ends as `Unfinished` | `Ready` |
//! | either of the two | the turn ends as `Disturbed` | `Resting` |
//! | either of the two | the turn ends as `Yielded` | the job leaves the queue, and becomes a delegation |
//! | `Postponed` | a tick, or new work is requested | `Ready` |
//!
//! Any other event leaves the state as it is.
//!
//! Invariant: only a job that is ready begins a turn, so one worker has it at a time.

use std::time::Duration;

/// Two hosts that sweep one version would keep sending each other back to the start, so the one that notices it rests.
const REST_TIME: Duration = Duration::from_secs(10);

/// Whether a job may have a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The job waits for a worker.
    Ready,
    /// A worker is taking a turn.
    Running,
    /// A worker is taking a turn, and may not have seen the work that has arrived since it began.
    RunningWithNewWork,
    /// The job waits for the next tick.
    Postponed,
    /// The job leaves the image to another host that is changing it.
    Resting { until: Duration },
}

/// What happens to a job. Times are those of the volume's monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    /// There may be new work, which this host should begin now.
    WorkRequested,
    /// There may be new work, which would have been delegated if the job did not exist.
    WorkReported,
    /// The write-back thread has begun a round, as it does once a second.
    Tick,
    /// A worker has chosen the job.
    TurnBegan { now: Duration },
    /// The worker has given the job back.
    TurnEnded { end: TurnEnd, now: Duration },
}

/// Why a turn has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TurnEnd {
    /// Nothing is left to free.
    Done,
    /// There is more to free, and nothing to wait for before the next turn.
    Unfinished,
    /// A snapshot command is using the image, or there was an error.
    Postponed,
    /// Another host has changed the image, so the sweep must start again.
    Disturbed,
    /// The host that has the image open continues.
    Yielded,
}

/// What becomes of a job after an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// The job stays in the queue.
    Stay(State),
    /// The job leaves the queue.
    Leave(Exit),
}

/// Why a job leaves the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exit {
    /// All its blocks are free, so its markers can be removed.
    Finished,
    /// Another host continues the sweep, and this host watches it.
    Delegated,
}

impl State {
    pub(super) fn is_ready(self, now: Duration) -> bool {
        match self {
            Self::Ready => true,
            Self::Resting { until } => now >= until,
            Self::Running | Self::RunningWithNewWork | Self::Postponed => false,
        }
    }

    pub(super) fn is_running(self) -> bool {
        matches!(self, Self::Running | Self::RunningWithNewWork)
    }

    /// Only the end of a turn makes a job leave the queue.
    pub(super) fn step(self, event: Event) -> Next {
        match (self, event) {
            (_, Event::TurnBegan { now }) => {
                debug_assert!(self.is_ready(now), "a turn began in the state {self:?}");
                Next::Stay(Self::Running)
            }
            (_, Event::TurnEnded { end, now }) => self.end_turn(end, now),
            (Self::Running, Event::WorkRequested | Event::WorkReported) => Next::Stay(Self::RunningWithNewWork),
            (Self::Postponed, Event::WorkRequested | Event::Tick) => Next::Stay(Self::Ready),
            (_, Event::WorkRequested | Event::WorkReported | Event::Tick) => Next::Stay(self),
        }
    }

    fn end_turn(self, end: TurnEnd, now: Duration) -> Next {
        debug_assert!(self.is_running(), "a turn ended in the state {self:?}");
        match end {
            TurnEnd::Done | TurnEnd::Postponed if self == Self::RunningWithNewWork => Next::Stay(Self::Ready),
            TurnEnd::Done => Next::Leave(Exit::Finished),
            TurnEnd::Postponed => Next::Stay(Self::Postponed),
            TurnEnd::Unfinished => Next::Stay(Self::Ready),
            TurnEnd::Disturbed => Next::Stay(Self::Resting { until: now + REST_TIME }),
            TurnEnd::Yielded => Next::Leave(Exit::Delegated),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Event::{Tick, TurnBegan, WorkReported, WorkRequested};
    use super::Next::{Leave, Stay};
    use super::State::{Postponed, Ready, Running, RunningWithNewWork};
    use super::*;

    const NOW: Duration = Duration::from_secs(100);
    const REST_END: Duration = Duration::from_secs(110);
    const RESTING: State = State::Resting { until: REST_END };

    fn ended(end: TurnEnd) -> Event {
        Event::TurnEnded { end, now: NOW }
    }

    #[test]
    fn every_transition_of_a_job() {
        let table = [
            (Ready, WorkRequested, Stay(Ready)),
            (Ready, WorkReported, Stay(Ready)),
            (Ready, Tick, Stay(Ready)),
            (Ready, TurnBegan { now: NOW }, Stay(Running)),
            (Running, WorkRequested, Stay(RunningWithNewWork)),
            (Running, WorkReported, Stay(RunningWithNewWork)),
            (Running, Tick, Stay(Running)),
            (Running, ended(TurnEnd::Done), Leave(Exit::Finished)),
            (Running, ended(TurnEnd::Unfinished), Stay(Ready)),
            (Running, ended(TurnEnd::Postponed), Stay(Postponed)),
            (Running, ended(TurnEnd::Disturbed), Stay(RESTING)),
            (Running, ended(TurnEnd::Yielded), Leave(Exit::Delegated)),
            (RunningWithNewWork, WorkRequested, Stay(RunningWithNewWork)),
            (RunningWithNewWork, WorkReported, Stay(RunningWithNewWork)),
            (RunningWithNewWork, Tick, Stay(RunningWithNewWork)),
            (RunningWithNewWork, ended(TurnEnd::Done), Stay(Ready)),
            (RunningWithNewWork, ended(TurnEnd::Unfinished), Stay(Ready)),
            (RunningWithNewWork, ended(TurnEnd::Postponed), Stay(Ready)),
            (RunningWithNewWork, ended(TurnEnd::Disturbed), Stay(RESTING)),
            (RunningWithNewWork, ended(TurnEnd::Yielded), Leave(Exit::Delegated)),
            (Postponed, WorkRequested, Stay(Ready)),
            (Postponed, WorkReported, Stay(Postponed)),
            (Postponed, Tick, Stay(Ready)),
            (RESTING, WorkRequested, Stay(RESTING)),
            (RESTING, WorkReported, Stay(RESTING)),
            (RESTING, Tick, Stay(RESTING)),
            (RESTING, TurnBegan { now: REST_END }, Stay(Running)),
        ];
        for (state, event, expected) in table {
            assert_eq!(state.step(event), expected, "{state:?} after {event:?}");
        }
    }

    #[test]
    fn only_a_job_that_waits_for_nothing_is_ready() {
        for state in [Running, RunningWithNewWork, Postponed, RESTING] {
            assert!(!state.is_ready(NOW), "{state:?}");
        }
        assert!(Ready.is_ready(NOW));
        assert!(RESTING.is_ready(REST_END));
    }
}
