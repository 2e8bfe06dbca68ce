//! A run on one host, from the first write to the last.
//!
//! The checks run in a thread of their own. A LUN that hangs keeps this thread in the kernel; the caller still gets what was found.

use crate::board::BEAT;
use crate::checks;
use crate::control::{Control, Progress, patience};
use crate::error::{CertifyError, Result};
use crate::facts::Facts;
use crate::finding::{Advice, Grade};
use crate::host::Host;
use crate::layout::{BOARD_AT, MIB, MIN_PART, WORK_AT};
use crate::link::{self, Link};
use crate::options::{MIN_BYTES, Options};
use crate::registration::Registration;
use crate::report::{Report, certificate};
use crate::sealed::BLOCK;
use crate::team::Team;
use crate::{mark, meeting};
use luna_lun::Disk;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// Time for the last requests of a run that was stopped.
const END_TIME: Duration = Duration::from_secs(20);
/// After this time without an answer, the progress says so.
const SLOW: Duration = Duration::from_secs(5);

/// Removes what is left of the earlier content of the LUN, such as copies of a superblock.
type Erase = Box<dyn FnOnce(&dyn Disk) -> luna_lun::Result<()> + Send>;

/// A run that has begun.
pub struct Run {
    control: Arc<Control>,
    ended: Receiver<Result<()>>,
    started: Option<Instant>,
    stopped: Option<Instant>,
    /// When [`Self::wait`] last ran.
    looked: Instant,
}

impl Run {
    /// Begins. `erase`: the LUN has content, which may be destroyed.
    pub fn start(options: Options, erase: Option<Erase>) -> Self {
        let control = Control::new(patience(options.time));
        let (sender, ended) = channel();
        control.say("opening the LUN");
        let shared = Arc::clone(&control);
        std::thread::spawn(move || drop(sender.send(run(&options, &shared, erase))));
        Self { control, ended, started: None, stopped: None, looked: Instant::now() }
    }

    /// Ends the run early, on all hosts.
    pub fn stop(&self, why: &str) {
        self.control.stop(why);
    }

    /// Whether it is ending early.
    pub fn is_stopped(&self) -> bool {
        self.control.stop_reason().is_some()
    }

    /// Where the run is.
    pub fn progress(&self) -> Progress {
        let state = self.control.state();
        let (begun, planned, part) = state.step;
        let mut progress = state.progress.clone();
        progress.done += part * (begun.elapsed().as_secs_f64() / planned.as_secs_f64().max(1.0)).min(1.0);
        progress.rest = planned.mul_f64(if part > 0.0 { (1.0 - progress.done).max(0.0) / part } else { 0.0 });
        if state.answered.elapsed() > SLOW {
            progress.doing += " (the LUN is not responding to this host)";
        }
        progress
    }

    /// Waits for the end, at most for `time`. Call it again and again: it also notices a LUN that hangs.
    pub fn wait(&mut self, time: Duration) -> Option<Result<()>> {
        let result = match self.ended.recv_timeout(time) {
            Ok(Ok(())) => Some(Ok(())),
            Ok(Err(error)) => Some(self.control.go_on().and(Err(error))),
            Err(RecvTimeoutError::Disconnected) => Some(Err(CertifyError::NoResult)),
            Err(RecvTimeoutError::Timeout) => None,
        };
        let mut state = self.control.state();
        if std::mem::replace(&mut self.looked, Instant::now()).elapsed() > time + SLOW {
            // this process was stopped, which says nothing about the LUN
            state.answered = Instant::now();
        }
        let silence = state.answered.elapsed();
        let patience = state.patience;
        let has_met = !state.progress.hosts.is_empty();
        drop(state);
        if has_met {
            self.started.get_or_insert_with(Instant::now);
        }
        if silence > patience {
            self.stop(&format!("the LUN has not responded for {} s; check its paths and the array", silence.as_secs()));
        }
        let is_stuck = self.control.stop_reason().is_some() && self.stopped.get_or_insert_with(Instant::now).elapsed() > END_TIME;
        result.or_else(|| is_stuck.then(|| self.control.go_on()))
    }

    /// What was found. `None` if the hosts have not met.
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
    meeting::require_no_run(&*link.disk())?;
    let registration = Arc::new(Registration::take(&options.lun)?);
    let result = begin(&*link.disk(), control, &registration, erase).and_then(|()| {
        let met = meeting::meet(&link, control, &registration, options)?;
        take_part(options, control, &registration, &Team::new(link, Arc::clone(control), Arc::clone(&registration), met))
    });
    registration.leave();
    result
}

/// Marks the LUN. Another host may have reserved it for a moment, and then found that it cannot fence.
fn begin(disk: &dyn Disk, control: &Control, registration: &Registration, erase: Option<Erase>) -> Result<()> {
    let write = |request: &dyn Fn() -> luna_lun::Result<()>| {
        for _ in 0..10 {
            control.go_on()?;
            match request() {
                Err(error) if link::is_conflict(&error) => registration.register_again(),
                other => return Ok(other?),
            }
            std::thread::sleep(BEAT);
        }
        request().map_err(CertifyError::from)
    };
    write(&|| mark::set(disk))?;
    if let Some(erase) = erase {
        // volume managers and partition tables keep copies at the end
        write(&|| disk.write_zeroes(BLOCK as u64, BOARD_AT - BLOCK as u64))?;
        write(&|| disk.write_zeroes(disk.geometry().size_bytes - MIB, MIB))?;
        erase(disk)?;
    }
    Ok(())
}

fn take_part(options: &Options, control: &Control, registration: &Registration, team: &Team) -> Result<()> {
    control.state().progress.hosts = team.members.iter().map(|(_, seat)| seat.name.clone()).collect();
    std::thread::scope(|scope| {
        scope.spawn(|| team.beat());
        let result = check(options, control, registration, team).and_then(|()| if team.me == 0 { team.wait_until_alone() } else { Ok(()) });
        let result = result.map_err(|error| control.go_on().err().unwrap_or(error));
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
    // `luna mkfs` may follow at once on this host
    let begun = Instant::now();
    while mark::is_set(&*disk)? && begun.elapsed() < END_TIME {
        std::thread::sleep(BEAT / 8);
    }
    Ok(())
}

/// `luna mkfs` shall warn of what was found unsafe, also after a run that has not ended.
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
    // only one host can find that the LUN was reserved on purpose
    if team.exchange(&registration.was_kept.load(SeqCst))?.contains(&true) {
        registration.was_kept.store(true, SeqCst);
    }
    let host = Host { options, control, team, registration, link, facts };
    if host.part(0).end - WORK_AT < MIN_PART {
        let min_mib = (WORK_AT + host.count() as u64 * MIN_PART) / MIB + 1;
        return Err(CertifyError::LunTooSmallForHosts { hosts: host.count(), min_mib });
    }
    checks::run(&host)
}
