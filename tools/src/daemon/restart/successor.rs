//! The new daemon's side of a restart.

use super::channel::{Channel, METRICS, Message, ON_EVICT, PROTOCOL_VARIABLE, STATE, TimeLimits};
use super::predecessor::Process;
use anyhow::{Context, Result};
use luna_node::mount::restart::{Activity, Progress, SavedMount, resume};
use luna_node::{MountOptions, MountedHost, NodeError};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

const ALIVE_INTERVAL: Duration = Duration::from_millis(250);
/// A process that hangs while it opens the LUNs looks like one that waits for them.
const MAX_LUN_WAIT_MS: u64 = TimeLimits::ROLLBACK.total_ms;
const MAX_IDLE_TIME: Duration = Duration::from_secs(2);

/// Takes over the mount from the supervisor, whose channel is stdin. Adds the inherited descriptors to `process`.
pub fn take_over(options: MountOptions, process: &mut Process) -> Result<MountedHost> {
    // If the supervisor has died before this, the commit fails.
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    rustix::thread::set_name(c"luna")?;
    let channel = Channel::from_stdin()?;
    let progress = Arc::new(Progress::default());
    let watched = Arc::clone(&progress);
    let (working, finished) = mpsc::channel::<()>();
    let copy = Channel(channel.0.try_clone()?);
    std::thread::Builder::new().name("luna-restart".into()).spawn(move || report_progress(&copy, &watched, &finished))?;
    let resumed = resume_from(&channel, options, &progress, process);
    drop(working);
    if let Err(error) = &resumed {
        let may_be_outage = error.downcast_ref().is_some_and(NodeError::may_be_outage);
        channel.send(&Message::Failed { reason: luna_client::failure::one_line(error), may_be_outage })?;
    }
    process.supervisor = Some(channel);
    resumed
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

fn resume_from(channel: &Channel, options: MountOptions, progress: &Progress, process: &mut Process) -> Result<MountedHost> {
    let (_, mut descriptors) = channel.receive_known().context("there is no supervisor")?;
    let state: File = descriptors.require(STATE)?;
    let mut bytes = vec![0; usize::try_from(state.metadata()?.len())?];
    state.read_exact_at(&mut bytes, 0)?;
    let saved = SavedMount::decode(&bytes).context("cannot read the saved state")?;
    process.metrics = descriptors.take(METRICS);
    process.on_evict = descriptors.take(ON_EVICT);
    let commit = || {
        channel.send(&Message::Ready)?;
        match channel.receive_known()? {
            (Message::Committed, _) => Ok(()),
            (other, _) => Err(io::Error::other(format!("the supervisor has sent {other:?}"))),
        }
    };
    Ok(resume(options, saved, &mut descriptors, progress, commit)?)
}
