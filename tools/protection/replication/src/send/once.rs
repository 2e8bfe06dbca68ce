//! A single run, which sends the present content of the images and tries each target once. The parent module introduces the terms.
//!
//! | state | event | next state |
//! |---|---|---|
//! | `Attempting` | a new recovery point is delivered | `Delivered` |
//! | `Attempting` | a resumed recovery point is delivered | `Attempting` |
//! | `Attempting` | a failure at the last target, or one that needs a decision | `Failed` |
//! | `Attempting` | any other failure | `Reporting` |
//! | `Reporting` | the caller has been told | `Attempting` |
//!
//! Invariant: the run succeeds only with a recovery point that is younger than the run. A planned failover relies on that.

use super::attempt::Sender;
use super::events::NextStep;
use crate::decision::NeedsDecision;
use crate::store::Store;
use anyhow::{Error, Result};
use luna_client::lun_check::require_lun_of;

/// What the run is doing. `targets_left` includes the current target.
enum State {
    /// It makes an attempt.
    Attempting {
        targets_left: usize,
    },
    /// It tells the caller of a failure after which it continues.
    Reporting {
        error: Error,
        targets_left: usize,
    },
    Delivered,
    Failed(Error),
}

/// How the work of a state has ended.
enum Event {
    DeliveredNew,
    DeliveredResumed,
    Failed(Error),
    Reported,
}

impl State {
    /// # Panics
    /// The work of this state cannot end with `event`.
    fn step(self, event: Event) -> Self {
        match (self, event) {
            (Self::Attempting { .. }, Event::DeliveredNew) => Self::Delivered,
            (Self::Attempting { targets_left }, Event::DeliveredResumed) => Self::Attempting { targets_left },
            (Self::Attempting { targets_left }, Event::Failed(error)) if targets_left == 1 || error.is::<NeedsDecision>() => {
                Self::Failed(error)
            }
            (Self::Attempting { targets_left }, Event::Failed(error)) => Self::Reporting { error, targets_left: targets_left - 1 },
            (Self::Reporting { targets_left, .. }, Event::Reported) => Self::Attempting { targets_left },
            _ => unreachable!("the event does not belong to this state of a single run"),
        }
    }
}

pub(super) fn run(sender: &mut Sender<'_>) -> Result<()> {
    let _lun = require_lun_of(&sender.settings.images[0], None)?;
    let store = sender.check_arguments()?;
    let mut state = State::Attempting { targets_left: sender.settings.targets.len() };
    loop {
        let event = match state {
            State::Attempting { .. } => attempt(sender, &store),
            State::Reporting { ref error, .. } => {
                sender.report_failure(error, NextStep::NextTarget);
                Event::Reported
            }
            State::Delivered => return Ok(()),
            State::Failed(error) => return Err(error),
        };
        state = state.step(event);
    }
}

fn attempt(sender: &mut Sender<'_>, store: &Store) -> Event {
    match sender.attempt(store) {
        Ok(delivery) if delivery.is_resumed => Event::DeliveredResumed,
        Ok(_) => Event::DeliveredNew,
        Err(error) => Event::Failed(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::anyhow;

    fn attempting(targets_left: usize) -> State {
        State::Attempting { targets_left }
    }

    fn describe(state: &State) -> String {
        match state {
            State::Attempting { targets_left } => format!("attempting, {targets_left} left"),
            State::Reporting { error, targets_left } => format!("reporting {error}, {targets_left} left"),
            State::Delivered => "delivered".into(),
            State::Failed(error) => format!("failed: {error}"),
        }
    }

    #[test]
    fn every_transition_of_a_single_run() {
        let table = [
            (attempting(2), Event::DeliveredNew, "delivered"),
            (attempting(2), Event::DeliveredResumed, "attempting, 2 left"),
            (attempting(2), Event::Failed(anyhow!("timeout")), "reporting timeout, 1 left"),
            (attempting(1), Event::Failed(anyhow!("timeout")), "failed: timeout"),
            (attempting(2), Event::Failed(anyhow!(NeedsDecision("diverged".into()))), "failed: diverged"),
            (State::Reporting { error: anyhow!("timeout"), targets_left: 1 }, Event::Reported, "attempting, 1 left"),
        ];
        for (state, event, expected) in table {
            assert_eq!(describe(&state.step(event)), expected);
        }
    }
}
