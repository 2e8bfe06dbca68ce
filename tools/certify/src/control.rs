//! What the threads of a run share: whether they may write, why they must stop, and what was found so far.

use crate::error::{CertifyError, Result};
use crate::facts::Facts;
use crate::finding::Finding;
use luna_lun::{LeaseGate, boottime_ms};
use parking_lot::{Mutex, MutexGuard};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// A host writes for at most this time after it has read the mark.
pub const QUIET_TIME: Duration = Duration::from_secs(10);
pub(crate) const MARK_LOST: &str = "the first block of the LUN has changed: another program is using the LUN, or it has lost data";

/// How long the LUN or a host may be silent, in a run that takes `time`.
pub(crate) fn patience(time: Duration) -> Duration {
    (time / 4).clamp(Duration::from_secs(60), Duration::from_secs(150))
}

/// Where a run is.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Progress {
    /// The step, or what it waits for.
    pub doing: String,
    /// From 0 to 1.
    pub done: f64,
    /// The time of the checks that are left.
    pub rest: Duration,
    /// The names of the hosts, in the order of their numbers. Empty until they have met.
    pub hosts: Vec<String>,
}

pub(crate) struct State {
    pub(crate) progress: Progress,
    /// When the step began, how long it is planned, and its part of the run.
    pub(crate) step: (Instant, Duration, f64),
    pub(crate) findings: Vec<Finding>,
    pub(crate) facts: Vec<Facts>,
    /// When the LUN last answered a heartbeat.
    pub(crate) answered: Instant,
    /// How long the LUN or another host may be silent in this step.
    pub(crate) patience: Duration,
}

pub(crate) struct Control {
    /// Open while the mark was read recently; closed for good when the run stops.
    pub(crate) gate: Arc<LeaseGate>,
    stop: OnceLock<String>,
    state: Mutex<State>,
}

impl Control {
    pub(crate) fn new(patience: Duration) -> Arc<Self> {
        let now = Instant::now();
        let progress = Progress::default();
        let state = State { progress, step: (now, Duration::ZERO, 0.0), findings: Vec::new(), facts: Vec::new(), answered: now, patience };
        Arc::new(Self { gate: LeaseGate::new(), stop: OnceLock::new(), state: Mutex::new(state) })
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(crate) fn say(&self, doing: impl Into<String>) {
        self.state().progress.doing = doing.into();
    }

    /// Ends the run. The first reason counts.
    pub(crate) fn stop(&self, why: &str) {
        self.gate.close_forever(self.stop.get_or_init(|| why.into()));
    }

    pub(crate) fn stop_reason(&self) -> Option<&str> {
        self.stop.get().map(String::as_str)
    }

    pub(crate) fn go_on(&self) -> Result<()> {
        self.stop_reason().map_or(Ok(()), |reason| Err(CertifyError::Stopped(reason.into())))
    }

    pub(crate) fn sleep(&self, time: Duration) -> Result<()> {
        let until = Instant::now() + time;
        while let Some(rest) = until.checked_duration_since(Instant::now()) {
            self.go_on()?;
            std::thread::sleep(rest.min(Duration::from_millis(100)));
        }
        self.go_on()
    }

    /// Reads the mark by `is_set`, and allows writes for [`QUIET_TIME`] if it is there. `false`: it is not, and the run stops.
    pub(crate) fn renew(&self, is_set: impl FnOnce() -> luna_lun::Result<bool>) -> luna_lun::Result<bool> {
        let until = boottime_ms() + QUIET_TIME.as_millis() as u64;
        let is_set = is_set()?;
        self.state().answered = Instant::now();
        if is_set {
            self.gate.open_until(until);
        } else {
            self.stop(MARK_LOST);
        }
        Ok(is_set && boottime_ms() < until)
    }

    /// Adds a result to the table. A check keeps its worst one.
    pub(crate) fn note(&self, finding: Finding) {
        let findings = &mut self.state().findings;
        match findings.iter_mut().find(|old| old.check == finding.check) {
            Some(old) => old.merge(finding),
            None => findings.push(finding),
        }
    }
}
