//! A run on one host, from the first write to the last.
//!
//! The checks run in their own thread. If the LUN hangs and blocks that thread in the kernel, the caller still gets the findings so far.

use crate::checks;
use crate::control::{Control, MIN_SUSPENSION, Progress, StepTiming, silence_limit};
use crate::error::{CertifyError, Result};
use crate::facts::Facts;
use crate::finding::{Advice, Grade};
use crate::host::Host;
use crate::layout::{MIB, MIN_PART_BYTES, RENDEZVOUS_OFFSET, TEST_AREA_OFFSET};
use crate::link::{self, Link};
use crate::options::{MIN_BYTES, Options};
use crate::registration::Registration;
use crate::rendezvous_area::HEARTBEAT_INTERVAL;
use crate::report::{Report, certificate};
use crate::sealed::BLOCK;
use crate::team::Team;
use crate::{mark, rendezvous};
use luna_lun::Disk;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// How long a stopped run may take to complete its last I/Os.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// The progress line reports the LUN as unresponsive after this long.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(5);

/// Removes what is left of the earlier content of the LUN, such as copies of a superblock.
type Erase = Box<dyn FnOnce(&dyn Disk) -> luna_lun::Result<()> + Send>;

/// A run in progress.
pub struct Run {
    control: Arc<Control>,
    ended: Receiver<Result<()>>,
    started: Option<Instant>,
    stopped: Option<Instant>,
}

impl Run {
    /// Starts a run. `erase` is given if the LUN has content that may be destroyed.
    pub fn start(options: Options, erase: Option<Erase>) -> Self {
        let control = Control::new(silence_limit(options.time));
        let (sender, ended) = channel();
        control.set_status("opening the LUN");
        let shared = Arc::clone(&control);
        std::thread::spawn(move || drop(sender.send(run(&options, &shared, erase))));
        Self { control, ended, started: None, stopped: None }
    }

    /// Ends the run early, on all hosts.
    pub fn stop(&self, why: &str) {
        self.control.stop(why);
    }

    /// Whether the run is stopping early.
    pub fn is_stopped(&self) -> bool {
        self.control.stop_reason().is_some()
    }

    /// The current progress.
    pub fn progress(&self) -> Progress {
        let state = self.control.state();
        let StepTiming { begun, planned, fraction } = state.step;
        let mut progress = state.progress.clone();
        progress.done += fraction * (begun.elapsed().as_secs_f64() / planned.as_secs_f64().max(1.0)).min(1.0);
        progress.remaining = planned.mul_f64(if fraction > 0.0 { (1.0 - progress.done).max(0.0) / fraction } else { 0.0 });
        if state.answered.elapsed() > UNRESPONSIVE_AFTER {
            progress.status += " (the LUN is not responding to this host)";
        }
        progress
    }

    /// Waits up to `time` for the run to end. The caller must poll this, because it also detects a hung LUN.
    pub fn wait(&mut self, time: Duration) -> Option<Result<()>> {
        self.note_poll(time);
        let result = match self.ended.recv_timeout(time) {
            Ok(Ok(())) => Some(Ok(())),
            Ok(Err(error)) => Some(self.control.require_running().and(Err(error))),
            Err(RecvTimeoutError::Disconnected) => Some(Err(CertifyError::NoResult)),
            Err(RecvTimeoutError::Timeout) => None,
        };
        self.note_poll(Duration::ZERO);
        let state = self.control.state();
        let silence = state.answered.max(state.resumed).elapsed();
        let silence_limit = state.silence_limit;
        let has_joined = !state.progress.hosts.is_empty();
        drop(state);
        if has_joined {
            self.started.get_or_insert_with(Instant::now);
        }
        if silence > silence_limit {
            self.stop(&format!("the LUN has not responded for {} s; check its paths and the array", silence.as_secs()));
        }
        let is_stuck = self.control.stop_reason().is_some() && self.stopped.get_or_insert_with(Instant::now).elapsed() > STOP_TIMEOUT;
        result.or_else(|| is_stuck.then(|| self.control.require_running()))
    }

    /// Notices a suspension of this process, during which silence says nothing about the LUN. The next call is due after `time`.
    fn note_poll(&self, time: Duration) {
        let mut state = self.control.state();
        if state.poll_due.elapsed() > MIN_SUSPENSION {
            state.resumed = Instant::now();
        }
        state.poll_due = Instant::now() + time;
    }

    /// The findings so far, or `None` if the rendezvous did not complete.
    pub fn report(&self, is_complete: bool) -> Option<Report> {
        let state = self.control.state();
        Some(Report::new(&state.findings, state.facts.clone(), is_complete, self.started?.elapsed().as_secs()))
    }
}

fn run(options: &Options, control: &Arc<Control>, erase: Option<Erase>) -> Result<()> {
    let link = Link::open(&options.lun, false)?;
    let size = link.disk().geometry().size_bytes;
    if size < MIN_BYTES {
        return Err(CertifyError::LunTooSmall { lun: options.lun.to_string(), size_mib: size / MIB, min_mib: MIN_BYTES / MIB });
    }
    rendezvous::require_no_run(&*link.disk())?;
    let registration = Arc::new(Registration::take(&options.lun, options.preempt_abort)?);
    let result = begin(&*link.disk(), control, &registration, erase).and_then(|()| {
        let participants = rendezvous::join(&link, control, &registration, options)?;
        take_part(options, control, &registration, &Team::new(link, Arc::clone(control), Arc::clone(&registration), participants))
    });
    registration.leave();
    result
}

/// Marks the LUN. Conflicts are retried, because another host may reserve the LUN briefly before it finds that it cannot fence.
fn begin(disk: &dyn Disk, control: &Control, registration: &Registration, erase: Option<Erase>) -> Result<()> {
    let write = |request: &dyn Fn() -> luna_lun::Result<()>| {
        for _ in 0..10 {
            control.require_running()?;
            match request() {
                Err(error) if link::is_conflict(&error) => registration.register_again(),
                other => return Ok(other?),
            }
            std::thread::sleep(HEARTBEAT_INTERVAL);
        }
        request().map_err(CertifyError::from)
    };
    write(&|| mark::set(disk))?;
    if let Some(erase) = erase {
        // The registration can take long enough for the others to start, and they would blame the LUN for the erased blocks.
        rendezvous::require_no_run(disk)?;
        // volume managers and partition tables keep copies at the end
        write(&|| disk.write_zeroes(BLOCK as u64, RENDEZVOUS_OFFSET - BLOCK as u64))?;
        write(&|| disk.write_zeroes(disk.geometry().size_bytes - MIB, MIB))?;
        erase(disk)?;
    }
    Ok(())
}

fn take_part(options: &Options, control: &Control, registration: &Registration, team: &Team) -> Result<()> {
    control.state().progress.hosts = team.members.iter().map(|member| member.slot.name.clone()).collect();
    std::thread::scope(|scope| {
        scope.spawn(|| team.beat());
        let result = check(options, control, registration, team).and_then(|()| if team.me == 0 { team.wait_until_alone() } else { Ok(()) });
        let result = result.map_err(|error| control.require_running().err().unwrap_or(error));
        if let Err(error) = &result {
            control.stop(&error.to_string());
        }
        team.leave(&result.as_ref().map_or_else(ToString::to_string, |()| "done".into()));
        result
    })
    .inspect_err(|_| store_failures(control, &*team.link.disk()))?;
    let disk = team.link.disk();
    if team.me == 0 {
        let certificate = new_certificate(control, &*disk)?;
        return Ok(mark::end(&*control.gate.guard(disk), &certificate)?);
    }
    // Wait for the first host to remove the mark, because `luna mkfs` may follow immediately on this host.
    let begun = Instant::now();
    while mark::is_set(&*disk)? && begun.elapsed() < STOP_TIMEOUT {
        std::thread::sleep(HEARTBEAT_INTERVAL / 8);
    }
    Ok(())
}

/// Stores the unsafe findings of an unfinished run, so that `luna mkfs` still warns about them.
fn store_failures(control: &Control, disk: &dyn Disk) {
    let has_failed = control.state().findings.iter().any(|one| one.result == Grade::Unsafe);
    if let (true, Ok(new), Ok(true)) = (has_failed, new_certificate(control, disk), mark::is_set(disk)) {
        let _ = mark::store(disk, &mark::Certificate { advice: Advice::default(), ..new });
    }
}

fn new_certificate(control: &Control, disk: &dyn Disk) -> Result<mark::Certificate> {
    let earlier = mark::certificate(disk)?.unwrap_or_default();
    let state = control.state();
    Ok(certificate(&state.findings, state.facts.len(), earlier))
}

fn check(options: &Options, control: &Control, registration: &Registration, team: &Team) -> Result<()> {
    let link = Link::open(&options.lun, true)?;
    let facts = team.exchange(&Facts::gather(&options.lun, registration.device.as_deref(), link.disk().geometry()))?;
    control.state().facts = facts.clone();
    // Only one host can see that the LUN was deliberately left reserved, so share that fact.
    if team.exchange(&registration.was_kept.load(SeqCst))?.contains(&true) {
        registration.was_kept.store(true, SeqCst);
    }
    let remarks = (options.examine)(&options.lun.to_string());
    let host = Host { options, control, team, registration, link, facts, remarks };
    if host.part(0).end - TEST_AREA_OFFSET < MIN_PART_BYTES {
        let min_mib = (TEST_AREA_OFFSET + host.count() as u64 * MIN_PART_BYTES) / MIB + 1;
        return Err(CertifyError::LunTooSmallForHosts { hosts: host.count(), min_mib });
    }
    checks::run(&host)
}
