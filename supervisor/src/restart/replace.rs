//! Starts the next daemon for `luna restart`. This file performs the states of `replace_state.rs`, which introduces the terms.
//!
//! Invariant: a successor starts only after the process before it was reaped, when the kernel has finished its I/O.

use super::channel::{CLIENT, Message, NEW_PROGRAM, OLD_PROGRAM, Order, TimeLimits};
use super::child::Daemon;
use super::replace_state::{Commit, Event, Failure, Outcome, State};
use super::rescue::Rescuer;
use super::succession::{Reply, Supervised};
use anyhow::{Error, Result};
use luna_control::reply::{self, Restarted};
use luna_node::Descriptors;
use rustix::process::Signal;
use std::fs::File;
use std::time::{Duration, Instant};

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What the supervisor holds during one restart.
struct Restart<'a> {
    order: &'a Order,
    /// The `luna restart` that waits for the reply.
    client: File,
    old_program: File,
    /// The saved state and the open files of the mount, which each successor gets.
    descriptors: Descriptors,
    rescuer: Option<Rescuer>,
}

/// Replaces a daemon that has handed over these descriptors, and has been reaped.
pub(super) fn replace(order: &Order, mut descriptors: Descriptors, mut rescuer: Option<Rescuer>) -> Result<Supervised> {
    let client = descriptors.require(CLIENT)?;
    let old_program = descriptors.require(OLD_PROGRAM)?;
    if let Some(rescuer) = &mut rescuer {
        rescuer.pass_on(&mut descriptors)?;
    }
    Restart { order, client, old_program, descriptors, rescuer }.run()
}

impl Restart<'_> {
    fn run(mut self) -> Result<Supervised> {
        let mut state = State::Upgrading;
        loop {
            let event = match state {
                State::Upgrading => self.upgrade(),
                State::RollingBack(_) => self.roll_back(),
                State::WaitingForLun { ref reason, .. } => wait_for_lun(reason),
                State::Committing { ref successor, .. } => self.commit(successor),
                State::Rescuing { ref crashed, .. } => self.rescue(crashed.as_ref()),
                State::Serving { daemon, outcome } => return Ok(self.finish(daemon, outcome)),
                State::Lost(error) => return Err(self.report_loss(error)),
            };
            state = state.step(event, Instant::now());
        }
    }

    fn upgrade(&mut self) -> Event<Daemon> {
        let new_program = match self.descriptors.require(NEW_PROGRAM) {
            Ok(program) => program,
            Err(error) => return Event::NoProgram(error.into()),
        };
        match self.start(&new_program, TimeLimits::UPGRADE) {
            Ok(successor) => Event::Ready(successor),
            Err(failure) => {
                tracing::error!(reason = failure.reason, "the new daemon has failed; rolling back");
                Event::NotReady(failure)
            }
        }
    }

    fn roll_back(&self) -> Event<Daemon> {
        match self.start(&self.old_program, TimeLimits::ROLLBACK) {
            Ok(successor) => Event::Ready(successor),
            Err(failure) => Event::NotReady(failure),
        }
    }

    /// Starts a successor and waits until it is ready to commit. After a failure, it has been reaped.
    fn start(&self, program: &File, mut limits: TimeLimits) -> Result<Daemon, Failure> {
        let daemon = Daemon::spawn(program, &self.order.arguments, (&Message::Resume, &self.descriptors), None)?;
        let begun = Instant::now();
        let failure = loop {
            if !daemon.channel.wait(Duration::from_millis(limits.silence_ms)) || begun.elapsed() > Duration::from_millis(limits.total_ms) {
                break Some("it does not respond".into());
            }
            match daemon.channel.receive() {
                Ok((Message::Ready, _)) => return Ok(daemon),
                Ok((Message::Failed { reason, may_be_outage }, _)) => break Some(Failure { reason, may_be_outage }),
                Ok((Message::Needs(needed), _)) => limits.extend_to(needed),
                Ok(_) => {}
                Err(_) => break None,
            }
        };
        daemon.signal(Signal::KILL);
        let status = daemon.reap()?;
        Err(failure.unwrap_or_else(|| format!("it has exited ({status})").into()))
    }

    fn commit(&mut self, successor: &Daemon) -> Event<Daemon> {
        self.discard_saved_state();
        let pause_ms = luna_lun::boottime_ms().saturating_sub(self.order.paused_at_ms);
        match successor.commit() {
            Ok(version) => {
                tracing::info!(version, pause_ms, "a new daemon serves the mount");
                Event::Committed(Commit { version, pause_ms })
            }
            Err(error) => Event::CommitFailed(error),
        }
    }

    /// A rescue runs the old program, which has served this mount before.
    fn rescue(&mut self, crashed: Option<&Daemon>) -> Event<Daemon> {
        self.discard_saved_state();
        let Some(rescuer) = &mut self.rescuer else { return Event::NotResumable };
        let rescued = match crashed {
            Some(crashed) => rescuer.after_exit(crashed, &self.old_program),
            None => rescuer.after_failed_restart(&self.old_program, self.order.paused_at_ms),
        };
        match rescued {
            Ok(daemon) => Event::Rescued(daemon),
            Err(error) => Event::RescueFailed(error),
        }
    }

    /// Closes the descriptors of the hand-over. Call it when no further successor will start.
    fn discard_saved_state(&mut self) {
        self.descriptors = Descriptors::default();
    }

    /// Prepares the reply, which the supervisor sends when it has been replaced too.
    fn finish(self, daemon: Daemon, outcome: Outcome) -> Supervised {
        let line = match outcome {
            Outcome::Upgraded(Commit { version, pause_ms }) => {
                reply::success(Restarted { previous_version: self.order.previous_version.clone(), version, pid: daemon.id(), pause_ms })
            }
            Outcome::RolledBack { commit: Commit { version, .. }, upgrade_failure } => {
                reply::failure(format!("the new daemon has failed: {upgrade_failure}; Luna {version} has resumed and VMs keep running"))
            }
            Outcome::Rescued { error } => {
                reply::failure(format!("{error:#}; the previous version has joined again, and 'luna status' lists any files that it lost"))
            }
        };
        Supervised { daemon, rescuer: self.rescuer, reply: Some(Reply { client: self.client, line }) }
    }

    fn report_loss(self, error: Error) -> Error {
        let advice = "stop its VMs, unmount the volume and mount it again";
        let line = reply::failure(format!("the restart has failed, and this host has lost the volume: {error:#}; {advice}"));
        Reply { client: self.client, line }.send();
        error.context("the restart has failed")
    }
}

fn wait_for_lun(reason: &str) -> Event<Daemon> {
    tracing::warn!(reason, "the rollback waits for the LUN");
    std::thread::sleep(RETRY_DELAY);
    Event::DelayOver
}
