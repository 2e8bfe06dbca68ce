//! The side of a daemon that a supervisor has started.

use super::channel::{Channel, EXIT_EVICTED, Incident, METRICS, MIRROR, Message, ON_EVICT, PROTOCOL_VARIABLE, STATE, TimeLimits};
use super::predecessor::Process;
use crate::on_evict;
use anyhow::{Context, Result};
use luna_node::mount::reclaim::Interrupted;
use luna_node::mount::restart::{Activity, CONTROL, FUSE, Progress, SavedMount, resume};
use luna_node::options::Supervision;
use luna_node::{Descriptors, Mirror, MountOptions, MountedHost, NodeError};
use luna_sys::mapper::stale;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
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
    let started = descriptors.take(MIRROR).as_ref().map(supervision).transpose().and_then(|supervision| {
        options.supervision = supervision;
        match &order {
            Message::Mount => mount_first(&channel, options, more_luns),
            Message::Reclaim(incident) => reclaim(&channel, options, incident, descriptors, process),
            _ => continue_restart(&channel, options, descriptors),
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

fn supervision(mirror: &File) -> Result<Supervision> {
    Ok(Supervision {
        mirror: Arc::new(Mirror::open(mirror)?),
        device_owner: stale::owner_of_process(std::os::unix::process::parent_id()),
        exit: || signal_hook::low_level::exit(EXIT_EVICTED),
    })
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
    options.more_luns = more_luns.iter().map(|lun| Ok(luna_client::luns::find::lun(lun)?.parse()?)).collect::<Result<_>>()?;
    let host = luna_node::mount(options)?;
    channel
        .send_with(&Message::Mounted { device: host.file_system().device().into(), lun: host.lun().to_string() }, &host.connections()?)?;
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
        mirror: Arc::clone(&options.supervision.as_ref().context("the supervisor has no mirror")?.mirror),
        connection: descriptors.require(FUSE)?,
        listener: descriptors.require(CONTROL)?,
        cause: incident.cause.clone(),
        since_ms: incident.since_ms,
        crash_is_fatal_until_ms: incident.crash_is_fatal_until_ms,
        commit: &commit,
    };
    Ok(luna_node::mount::mount_again(options, &interrupted)?)
}

/// Falls silent if this process neither has a lease nor waits for the LUN, so that the rollback comes before the eviction.
fn report_progress(supervisor: &Channel, progress: &Progress, finished: &Receiver<()>) {
    let may_ask_for_time = std::env::var_os(PROTOCOL_VARIABLE).is_some();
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
            let _ = supervisor.send(&if may_ask_for_time { Message::Needs(needed) } else { Message::Alive });
        }
        if finished.recv_timeout(ALIVE_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    }
}

fn continue_restart(channel: &Channel, options: MountOptions, mut descriptors: Descriptors) -> Result<MountedHost> {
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
    Ok(resume(options, saved, &mut descriptors, &progress, commit)?)
}
