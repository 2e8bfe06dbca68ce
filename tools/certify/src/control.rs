//! The state shared by the threads of a run: whether they may write, why they must stop, and the findings so far.

use crate::error::{CertifyError, Result};
use crate::facts::Facts;
use crate::finding::Finding;
use luna_lun::{LeaseGate, boottime_ms};
use parking_lot::{Mutex, MutexGuard};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// How long a host may keep writing after it has read the mark.
pub const WRITE_LEASE: Duration = Duration::from_secs(10);
pub(crate) const MARK_LOST: &str = "the first block of the LUN has changed: another program is using the LUN, or it has lost data";
/// This outlasts the kernel's recovery from SCSI commands that get no reply, which takes about 90 s.
pub(crate) const MAX_SILENCE: Duration = Duration::from_secs(150);
/// If [`State::poll_due`] is exceeded by this much, the process was suspended.
pub(crate) const MIN_SUSPENSION: Duration = Duration::from_secs(5);

/// How long the LUN or a host may be unresponsive in a run of length `time`.
pub(crate) fn silence_limit(time: Duration) -> Duration {
    (time / 4).clamp(Duration::from_mins(1), MAX_SILENCE)
}

/// The progress of a run.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Progress {
    /// The current step, or what the run is waiting for.
    pub status: String,
    /// The completed fraction, from 0 to 1.
    pub done: f64,
    /// The estimated time for the remaining checks.
    pub remaining: Duration,
    /// The host names, ordered by host number. Empty until the rendezvous is complete.
    pub hosts: Vec<String>,
}

/// The schedule of the current step, from which the progress is estimated.
#[derive(Clone, Copy)]
pub(crate) struct StepTiming {
    pub(crate) begun: Instant,
    pub(crate) planned: Duration,
    /// The step's fraction of the whole run.
    pub(crate) fraction: f64,
}

pub(crate) struct State {
    pub(crate) progress: Progress,
    pub(crate) step: StepTiming,
    pub(crate) findings: Vec<Finding>,
    pub(crate) facts: Vec<Facts>,
    /// When the LUN last answered a heartbeat.
    pub(crate) answered: Instant,
    /// How long the LUN or another host may be unresponsive during the current step.
    pub(crate) silence_limit: Duration,
    /// When the thread that calls [`crate::Run::wait`] should next have run.
    pub(crate) poll_due: Instant,
    /// When the process was last found to have been suspended, or else when it began.
    pub(crate) resumed: Instant,
}

pub(crate) struct Control {
    /// The gate is open while the mark has been read recently, and closes permanently when the run stops.
    pub(crate) gate: Arc<LeaseGate>,
    stop: OnceLock<String>,
    state: Mutex<State>,
}

impl Control {
    pub(crate) fn new(silence_limit: Duration) -> Arc<Self> {
        let now = Instant::now();
        let progress = Progress::default();
        let step = StepTiming { begun: now, planned: Duration::ZERO, fraction: 0.0 };
        let state =
            State { progress, step, findings: Vec::new(), facts: Vec::new(), answered: now, silence_limit, poll_due: now, resumed: now };
        Arc::new(Self { gate: LeaseGate::new(), stop: OnceLock::new(), state: Mutex::new(state) })
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(crate) fn set_status(&self, status: impl Into<String>) {
        self.state().progress.status = status.into();
    }

    /// Whether this process has been suspended since `begun`. The time since then does not count against the LUN.
    pub(crate) fn was_suspended_since(&self, begun: Instant) -> bool {
        let state = self.state();
        state.resumed > begun || state.poll_due.elapsed() > MIN_SUSPENSION
    }

    /// Runs `step` with a silence limit of at least `limit`.
    pub(crate) fn tolerating_silence<T>(&self, limit: Duration, step: impl FnOnce() -> T) -> T {
        let usual = self.state().silence_limit;
        self.state().silence_limit = usual.max(limit);
        let result = step();
        let mut state = self.state();
        state.silence_limit = usual;
        state.answered = Instant::now();
        result
    }

    /// Stops the run. Only the first reason is kept.
    pub(crate) fn stop(&self, why: &str) {
        self.gate.close_forever(self.stop.get_or_init(|| why.into()));
    }

    pub(crate) fn stop_reason(&self) -> Option<&str> {
        self.stop.get().map(String::as_str)
    }

    pub(crate) fn require_running(&self) -> Result<()> {
        self.stop_reason().map_or(Ok(()), |reason| Err(CertifyError::Stopped(reason.into())))
    }

    pub(crate) fn sleep(&self, time: Duration) -> Result<()> {
        let until = Instant::now() + time;
        while let Some(remaining) = until.checked_duration_since(Instant::now()) {
            self.require_running()?;
            std::thread::sleep(remaining.min(Duration::from_millis(100)));
        }
        self.require_running()
    }

    /// Reads the mark with `is_set` and, if it is present, allows writes for [`WRITE_LEASE`]. A missing mark stops the run.
    /// Returns whether this host may write now.
    pub(crate) fn renew(&self, is_set: impl FnOnce() -> luna_lun::Result<bool>) -> luna_lun::Result<bool> {
        let until = boottime_ms() + WRITE_LEASE.as_millis() as u64;
        let is_set = is_set()?;
        self.state().answered = Instant::now();
        if is_set {
            self.gate.open_until(until);
        } else {
            self.stop(MARK_LOST);
        }
        Ok(is_set && boottime_ms() < until)
    }

    /// Records a finding. Each check keeps its worst result.
    pub(crate) fn record(&self, finding: Finding) {
        let findings = &mut self.state().findings;
        match findings.iter_mut().find(|old| old.check == finding.check) {
            Some(old) => old.merge(finding),
            None => findings.push(finding),
        }
    }
}
