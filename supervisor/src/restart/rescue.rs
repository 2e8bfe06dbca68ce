//! The supervisor's side of the mount option `resume`: one path for crashes, evictions and failed restarts.
//!
//! This file performs the states of `rescue_state.rs`, which introduces the terms. The *gap* is the time in which the mount has no daemon.
//!
//! Invariant: every wait has a time limit. After an error, the supervisor exits, and the mount ends as it does without the option.

use super::channel::{EXIT_EVICTED, Incident, MIRROR, Message, ON_EVICT, Rescue};
use super::child::{Daemon, LIVENESS_INTERVAL};
use super::rescue_state::{Attempt, Cause, Event, Exit, State};
use anyhow::{Context, Result, ensure};
use luna_client::processes::is_alive;
use luna_control::names::STATE_FILE;
use luna_node::mount::reclaim::Deadline;
use luna_node::mount::restart::{CONTROL, FUSE};
use luna_node::{Descriptors, Mirror, resend};
use luna_sys::mapper::stale;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

/// Applies unless `resume_within` is set. It is the only limit for a daemon that has not noted a [`Deadline`].
const MAX_WAIT: Duration = Duration::from_mins(10);
/// With `on_evict`, the VMs can run elsewhere. This covers a path failover and the lease.
const MAX_WAIT_WITH_ON_EVICT: Duration = Duration::from_mins(2);
/// A notification of the kernel that takes longer waits for a request, which only the abort of the connection can end.
const MAX_NOTIFICATION_TIME: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What the supervisor keeps for the next daemon.
pub(super) struct Rescuer {
    pub(super) state: Rescue,
    pub(super) kept: Descriptors,
}

/// The time without a daemon.
struct Gap {
    since_ms: u64,
    /// Counts from the last heartbeat. The new daemon checks it too, but not while it waits for the LUN.
    deadline: Option<Deadline>,
    /// Counts from now.
    patience_ends: Option<Instant>,
    /// Commands recognize the gap by this file.
    _marker: OwnedFd,
}

/// Logs why the mount ends.
pub(super) fn give_up(cause: anyhow::Error) -> anyhow::Error {
    let error = cause.context("the open files cannot be resumed");
    let reason = luna_client::failure::one_line(&error);
    tracing::error!(reason, "this host has lost the volume; stop its VMs, unmount the volume and mount it again");
    error
}

impl Rescuer {
    /// Follows what a daemon has announced. A restart does not reset the count of failures.
    pub(super) fn follow(rescuer: &mut Option<Self>, daemon: &Daemon) {
        let Some((state, kept)) = daemon.announced.lock().rescue.take() else { return };
        match rescuer {
            Some(rescuer) => rescuer.state.arguments = state.arguments,
            None => *rescuer = Some(Self { state, kept }),
        }
    }

    fn descriptor(&self, name: &str) -> Result<&OwnedFd> {
        self.kept.0.get(name).with_context(|| format!("the descriptor '{name}' is missing"))
    }

    /// Adds what the successor of a restart needs, and keeps a runner that the restart adds. That one would take the closing of its pipe in
    /// a crash for the loss of the volume.
    pub(super) fn pass_on(&mut self, descriptors: &mut Descriptors) -> Result<()> {
        if let Some(pipe) = descriptors.0.get(ON_EVICT) {
            self.kept.put(ON_EVICT, pipe.try_clone()?);
        }
        descriptors.put(MIRROR, self.descriptor(MIRROR)?.try_clone()?);
        Ok(())
    }

    /// Whether the kernel has neither unmounted the file system nor aborted its connection.
    pub(super) fn is_connected(&self) -> bool {
        let Ok(connection) = self.descriptor(FUSE) else { return false };
        let mut polled = [PollFd::new(connection, PollFlags::empty())];
        rustix::io::retry_on_intr(|| poll(&mut polled, Some(&Timespec::default()))) == Ok(0)
    }

    /// Replaces a daemon that has exited or was killed, and has not been reaped, by one that runs `program`.
    pub(super) fn after_exit(&mut self, daemon: &Daemon, program: &File) -> Result<Daemon> {
        let rescued = self.rescue(State::BuryingPrevious(daemon), program, luna_lun::boottime_ms());
        rescued.map_err(|cause| self.report_loss(cause))
    }

    /// Continues a mount for which both a restart and its rollback have failed.
    pub(super) fn after_failed_restart(&mut self, program: &File, paused_at_ms: u64) -> Result<Daemon> {
        let rescued = self.rescue(State::StoppingImages, program, paused_at_ms);
        rescued.map_err(|cause| self.report_loss(cause))
    }

    /// Returns a daemon that serves.
    fn rescue(&mut self, mut state: State<'_, Daemon>, program: &File, since_ms: u64) -> Result<Daemon> {
        let gap = self.begin_gap(since_ms)?;
        loop {
            let event = match state {
                State::BuryingPrevious(daemon) => self.bury_and_log(daemon, &gap),
                State::StoppingImages => self.stop_attached_images(&gap).map(|()| Event::Done),
                State::Starting(ref attempt) => self.start_candidate(program, attempt.cause, &gap),
                State::Joining { ref candidate, ref attempt } => self.wait_for_verdict(candidate, attempt, &gap),
                State::Committing { ref candidate, .. } => Ok(commit(candidate)),
                State::BuryingBlocked { ref candidate, ref attempt } => self.bury_blocked(candidate, attempt, &gap),
                State::Pausing(_) => Ok(pause()),
                State::BuryingCrashed { ref candidate, .. } => self.listen().and_then(|()| self.bury_and_log(candidate, &gap)),
                State::Serving(daemon) => return Ok(daemon),
                State::GaveUp(error) => return Err(error),
            };
            state = state.step(event.unwrap_or_else(Event::Error), &mut self.state);
        }
    }

    /// Tells the log and the `on_evict` runner why the mount ends.
    fn report_loss(&self, cause: anyhow::Error) -> anyhow::Error {
        let error = give_up(cause);
        let reason = luna_client::failure::one_line(&error);
        if let Some(Ok(pipe)) = self.kept.0.get(ON_EVICT).map(OwnedFd::try_clone) {
            crate::on_evict::report_loss(&pipe.into(), &reason);
        }
        error
    }

    /// Commands identify the daemon as the last caller of listen(2) on the control socket.
    fn listen(&self) -> Result<()> {
        Ok(rustix::net::listen(self.descriptor(CONTROL)?, libc::SOMAXCONN)?)
    }

    fn begin_gap(&self, since_ms: u64) -> Result<Gap> {
        self.listen()?;
        let deadline = Deadline::of(&Mirror::open(&self.descriptor(MIRROR)?.try_clone()?.into())?);
        let patience = match deadline {
            Some(deadline) if deadline.is_explicit() => None,
            _ if self.kept.0.contains_key(ON_EVICT) => Some(MAX_WAIT_WITH_ON_EVICT),
            _ => Some(MAX_WAIT),
        };
        let patience_ends = patience.map(|patience| Instant::now() + patience);
        Ok(Gap { since_ms, deadline, patience_ends, _marker: memfd_create(STATE_FILE, MemfdFlags::CLOEXEC)? })
    }

    fn require_time(&self, gap: &Gap, obstacle: &str) -> Result<()> {
        ensure!(self.is_connected(), "the volume was unmounted");
        gap.deadline.map(Deadline::check).transpose()?;
        let is_patient = gap.patience_ends.is_none_or(|end| Instant::now() < end);
        ensure!(is_patient, "gave up after {} s: {obstacle}", (luna_lun::boottime_ms() - gap.since_ms) / 1000);
        Ok(())
    }

    fn stop_attached_images(&self, gap: &Gap) -> Result<()> {
        // These differ if 0.7.0 has started this supervisor below another one.
        let owners = BTreeSet::from([self.state.device_owner, stale::owner_of_process(std::process::id())]);
        loop {
            // Writes on the loop path wait for the next daemon, which fails them. Only then can their devices be removed.
            if owners.iter().all(|owner| stale::cut_off_from_lun(*owner).is_ok()) {
                return Ok(());
            }
            self.require_time(gap, "attached images still have I/O in flight")?;
            std::thread::sleep(RETRY_DELAY);
        }
    }

    fn bury(&self, daemon: &Daemon, gap: &Gap) -> Result<ExitStatus> {
        self.stop_attached_images(gap)?;
        let begun = Instant::now();
        let status = loop {
            if let Some(status) = daemon.reap_within(LIVENESS_INTERVAL)? {
                break status;
            }
            daemon.signal(Signal::KILL);
            ensure!(
                begun.elapsed() < MAX_NOTIFICATION_TIME || !daemon.is_in_notification(),
                "the previous daemon is stuck in the page cache"
            );
            self.require_time(gap, "the previous daemon is stuck in the kernel")?;
        };
        // A thread that was inside an ioctl may have created one more device.
        self.stop_attached_images(gap)?;
        resend::resend_unanswered(self.descriptor(FUSE)?).context("this kernel cannot resend FUSE requests")?;
        Ok(status)
    }

    /// Buries a daemon whose exit counts against the limits.
    fn bury_and_log(&mut self, daemon: &Daemon, gap: &Gap) -> Result<Event<Daemon>> {
        let status = self.bury(daemon, gap)?;
        let exit = if status.code() == Some(EXIT_EVICTED) { Exit::Eviction } else { Exit::Crash };
        tracing::warn!(%status, "the mount was interrupted by {}", Cause::Exit(exit));
        if resend::is_unlimited() {
            self.state.times_of(exit).clear();
        }
        Ok(Event::Buried { exit, now_ms: luna_lun::boottime_ms() })
    }

    fn bury_blocked(&self, candidate: &Daemon, attempt: &Attempt, gap: &Gap) -> Result<Event<Daemon>> {
        tracing::warn!(reason = attempt.obstacle, "cannot resume yet; trying again");
        self.bury(candidate, gap)?;
        Ok(Event::Done)
    }

    fn start_candidate(&self, program: &File, cause: Cause, gap: &Gap) -> Result<Event<Daemon>> {
        let order = Message::Reclaim(Incident {
            cause: cause.to_string(),
            since_ms: gap.since_ms,
            crash_is_fatal_until_ms: self.state.crash_is_fatal_until_ms(),
            device_owner: Some(self.state.device_owner),
        });
        Ok(Event::Started(Daemon::spawn(program, &self.state.arguments, (&order, &self.kept), None)?))
    }

    fn wait_for_verdict(&self, candidate: &Daemon, attempt: &Attempt, gap: &Gap) -> Result<Event<Daemon>> {
        loop {
            self.require_time(gap, &attempt.obstacle)?;
            if candidate.channel.wait(LIVENESS_INTERVAL) || !is_alive(candidate.id()) {
                match candidate.next_message() {
                    Some((Message::Ready, _)) => return Ok(Event::Ready),
                    Some((Message::Failed { reason, may_be_outage }, _)) => return Ok(Event::Failed { reason, may_be_outage }),
                    Some(_) => {}
                    None => return Ok(Event::Crashed),
                }
            }
        }
    }
}

fn commit(candidate: &Daemon) -> Event<Daemon> {
    match candidate.commit() {
        Ok(_) => Event::Done,
        Err(_) => Event::Crashed,
    }
}

fn pause() -> Event<Daemon> {
    std::thread::sleep(RETRY_DELAY);
    Event::Done
}
