//! The side of a daemon that a supervisor has started.

use super::channel::{
    Channel, EXIT_EVICTED, Incident, METRICS, MIRROR, Message, ON_EVICT, Rescue, STATE, TimeLimits, require_current_supervisor,
};
use super::predecessor::Process;
use crate::on_evict;
use anyhow::{Context, Result};
use luna_client::luns::find;
use luna_control::resume::ResumeMode;
use luna_node::mount::reclaim::Interrupted;
use luna_node::mount::restart::{Activity, CONTROL, FUSE, Progress, SavedMount, resume};
use luna_node::options::{Supervision, Supervisor};
use luna_node::{Descriptors, Mirror, MountOptions, MountedHost, NodeError};
use luna_sys::mapper::{Number, stale};
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixListener;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

const ALIVE_INTERVAL: Duration = Duration::from_millis(250);
/// A process that hangs while it opens the LUNs looks like one that waits for them.
const MAX_LUN_WAIT_MS: u64 = TimeLimits::ROLLBACK.total_ms;
const MAX_IDLE_TIME: Duration = Duration::from_secs(2);

/// The channel of a first daemon, whose supervisor shows the user why mounting takes long.
static REPORTS: OnceLock<Channel> = OnceLock::new();

/// Does what the supervisor says, whose channel is stdin. `more_luns` are those of the mount options, which only a first daemon resolves. Adds the
/// inherited descriptors to `process`.
pub fn take_over(mut options: MountOptions, more_luns: &[String], process: &mut Process) -> Result<MountedHost> {
    // If the supervisor has died before this, the commit fails.
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    rustix::thread::set_name(c"luna")?;
    let channel = Channel::from_stdin()?;
    let (order, mut descriptors) = channel.receive_known().context("there is no supervisor")?;
    process.metrics = descriptors.take(METRICS);
    process.on_evict = descriptors.take(ON_EVICT);
    process.mirror = descriptors.take(MIRROR);
    let started = supervision(&channel, &order, options.resume, process).and_then(|supervision| {
        options.supervision = supervision;
        match &order {
            Message::Mount => mount_first(&channel, options, more_luns),
            Message::Reclaim(incident) => reclaim(&channel, options, incident, descriptors, process),
            _ => continue_restart(&channel, options, descriptors, process),
        }
    });
    if let Err(error) = &started {
        let may_be_outage = error.downcast_ref().is_some_and(|error: &NodeError| match order {
            Message::Reclaim(_) => !matches!(error, NodeError::NotResumable(_)) && !luna_lun::has_refused_flush(),
            _ => error.may_be_outage(),
        });
        channel.send(&Message::Failed { reason: luna_client::failure::one_line(error), may_be_outage })?;
    }
    process.supervisor = Some(channel);
    started
}

/// The supervisor, as its daemon sees it.
#[derive(Debug)]
struct Parent {
    channel: Channel,
    arguments: Vec<OsString>,
    /// What the next daemon needs from this process, besides its mount.
    passed_on: Descriptors,
}

impl Supervisor for Parent {
    fn keep(&self, mirror: File, connection: OwnedFd, control: UnixListener, device_owner: Number) -> io::Result<()> {
        let mut kept = Descriptors::default();
        for (name, descriptor) in &self.passed_on.0 {
            kept.put(name, descriptor.try_clone()?);
        }
        kept.put(MIRROR, mirror);
        kept.put(FUSE, connection);
        kept.put(CONTROL, control);
        self.channel.send_with(&Message::Resumable(Rescue { arguments: self.arguments.clone(), device_owner, ..Rescue::default() }), &kept)
    }

    fn explain(&self, obstacle: &str) {
        let _ = self.channel.send(&Message::NotResumable(obstacle.to_owned()));
    }

    fn exit(&self) -> ! {
        signal_hook::low_level::exit(EXIT_EVICTED)
    }
}

fn supervision(channel: &Channel, order: &Message, mode: ResumeMode, process: &Process) -> Result<Option<Supervision>> {
    require_current_supervisor()?;
    if process.mirror.is_none() && mode == ResumeMode::Off {
        return Ok(None);
    }
    let mut parent =
        Parent { channel: Channel(channel.0.try_clone()?), arguments: process.arguments.clone(), passed_on: Descriptors::default() };
    process.pass_on(&mut parent.passed_on)?;
    let device_owner = match order {
        Message::Reclaim(Incident { device_owner: Some(owner), .. }) => *owner,
        _ => stale::owner_of_process(std::os::unix::process::parent_id()),
    };
    Ok(Some(Supervision {
        mirror: process.mirror.as_ref().map(Mirror::open).transpose()?.map(Arc::new),
        supervisor: Arc::new(parent),
        device_owner,
    }))
}

fn await_commit(channel: &Channel) -> io::Result<()> {
    match channel.receive_known()? {
        (Message::Committed, _) => Ok(()),
        (other, _) => Err(io::Error::other(format!("the supervisor has sent {other:?}"))),
    }
}

fn mount_first(channel: &Channel, mut options: MountOptions, more_luns: &[String]) -> Result<MountedHost> {
    let _ = REPORTS.set(Channel(channel.0.try_clone()?));
    options.report = |reason| REPORTS.get().into_iter().for_each(|channel| drop(channel.send(&Message::Waits(reason.to_owned()))));
    options.more_luns = more_luns.iter().map(|lun| find::further_lun(lun)).collect::<Result<_>>()?;
    let host = luna_node::mount(options)?;
    channel.send(&Message::Mounted { device: host.file_system().device().into(), lun: host.lun().to_string() })?;
    await_commit(channel)?;
    Ok(host)
}

fn reclaim(
    channel: &Channel,
    options: MountOptions,
    incident: &Incident,
    mut descriptors: Descriptors,
    process: &Process,
) -> Result<MountedHost> {
    let commit = |lost_disks: &[u64]| {
        process.on_evict.iter().for_each(|pipe| on_evict::report_lost_disks(pipe, &incident.cause, lost_disks));
        channel.send(&Message::Ready).and_then(|()| await_commit(channel))
    };
    let interrupted = Interrupted {
        mirror: options.supervision.as_ref().and_then(|supervision| supervision.mirror.clone()).context("the supervisor has no mirror")?,
        connection: descriptors.require(FUSE)?,
        listener: descriptors.require(CONTROL)?,
        cause: incident.cause.clone(),
        since_ms: incident.since_ms,
        crash_is_fatal_until_ms: incident.crash_is_fatal_until_ms,
        find_volume: |id| find::lun(&format!("UUID={}", find::uuid(id))).map_err(|error| luna_client::failure::one_line(&error)),
        commit: &commit,
    };
    Ok(luna_node::mount::mount_again(options, &interrupted)?)
}

/// Falls silent if this process neither has a lease nor waits for the LUN, so that the rollback comes before the eviction.
fn report_progress(supervisor: &Channel, progress: &Progress, finished: &Receiver<()>) {
    let mut needed = TimeLimits::UPGRADE;
    let begun = Instant::now();
    let mut last_active = begun;
    loop {
        let activity = progress.activity();
        match activity {
            Activity::Idle => {}
            Activity::WaitsForLun => {
                needed.total_ms = TimeLimits::UPGRADE.total_ms + (begun.elapsed().as_millis() as u64).min(MAX_LUN_WAIT_MS)
            }
            // Killing a starved process with a write in flight would cost the mount, so use the time that the other hosts grant.
            Activity::HasLease { grace_ms } => {
                needed.extend_to(TimeLimits { silence_ms: grace_ms / 3, total_ms: 2 * grace_ms });
            }
        }
        if activity != Activity::Idle {
            last_active = Instant::now();
        }
        if last_active.elapsed() < MAX_IDLE_TIME {
            let _ = supervisor.send(&Message::Needs(needed));
        }
        if finished.recv_timeout(ALIVE_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    }
}

fn continue_restart(channel: &Channel, options: MountOptions, mut descriptors: Descriptors, process: &Process) -> Result<MountedHost> {
    let progress = Arc::new(Progress::default());
    let watched = Arc::clone(&progress);
    let (_working, finished) = mpsc::channel::<()>();
    let copy = Channel(channel.0.try_clone()?);
    std::thread::Builder::new().name("luna-restart".into()).spawn(move || report_progress(&copy, &watched, &finished))?;
    let state: File = descriptors.require(STATE)?;
    let mut bytes = vec![0; usize::try_from(state.metadata()?.len())?];
    state.read_exact_at(&mut bytes, 0)?;
    let saved = SavedMount::decode(&bytes).context("cannot read the saved state")?;
    let commit = || channel.send(&Message::Ready).and_then(|()| await_commit(channel));
    let host = resume(options, saved, &mut descriptors, &progress, commit)?;
    // The supervisor may be new, and the mount options may have changed.
    process.mirror.iter().try_for_each(|mirror| host.pass_to_supervisor(mirror))?;
    Ok(host)
}
