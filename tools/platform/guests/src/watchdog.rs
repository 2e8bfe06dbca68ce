//! The process that freezes one guest, and thaws it when its standard input is closed or its time is up. It prints a reply after each step.
//!
//! Invariants:
//! - It never touches a volume, and outlives its job, so neither an unreachable LUN nor SIGKILL for the job keeps a guest frozen.
//! - A lock file admits one watchdog for each guest. That file is not empty from before a freeze is requested until the guest is known to be
//!   thawed. Only then is a thaw sent, so the freeze of another application is left alone.

use crate::agent::{Agent, FreezeError};
use crate::guest::GuestId;
use crate::host::Host;
use crate::libvirt::{self, View};
use crate::proxmox;
use anyhow::{Context, Result, anyhow, ensure};
use luna_client::failure::one_line;
use luna_client::signals;
use serde::{Deserialize, Serialize};
use std::fs::{DirBuilder, File};
use std::io::{Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

/// The hidden command that calls [`run`].
pub const COMMAND: &str = "guest-watchdog";
pub(crate) const LOCK_DIRECTORY: &str = "run/luna/guests";
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);
const THAW_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The argument of the command, as JSON.
#[derive(Serialize, Deserialize)]
pub(crate) struct Order {
    pub(crate) host: Host,
    pub(crate) guest: GuestId,
    /// Otherwise it only completes the work of a watchdog that was killed.
    pub(crate) freezes: bool,
}

/// A line of output, as JSON.
#[derive(Serialize, Deserialize)]
pub(crate) struct Reply {
    pub(crate) error: Option<String>,
}

/// Carries out an order. Its failures are replies.
pub fn run(order: &str, mut input: impl Read + Send + 'static, mut output: impl Write) -> Result<()> {
    let order: Order = serde_json::from_str(order).context("this command is only for luna's own use")?;
    // systemd signals all processes of a service. The end of the job then closes the input.
    signals::disarm(signals::ending_signals())?;
    let _ = rustix::process::setsid();
    let (sender, released) = channel();
    std::thread::Builder::new().spawn(move || {
        let _ = input.read_exact(&mut [0]);
        sender.send(())
    })?;
    let mut reply = |result: Result<()>| {
        // The job may be gone.
        let _ = writeln!(output, "{}", serde_json::json!(Reply { error: result.as_ref().err().map(one_line) }));
    };
    let lock = match order.lock(&released) {
        Ok(lock) => lock,
        Err(error) => {
            reply(Err(error));
            return Ok(());
        }
    };
    order.ensure_thawed(&lock)?;
    let result = if order.freezes { order.hold_frozen(&lock, &released, || reply(Ok(()))) } else { Ok(()) };
    reply(result);
    order.ensure_thawed(&lock)
}

fn require_job(released: &Receiver<()>) -> Result<()> {
    ensure!(released.try_recv() == Err(TryRecvError::Empty), "the job has ended");
    Ok(())
}

impl Order {
    fn lock(&self, released: &Receiver<()>) -> Result<File> {
        let directory = self.host.root.join(LOCK_DIRECTORY);
        directory.parent().map(std::fs::create_dir_all).transpose()?;
        DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        let file = File::options().write(true).create(true).truncate(false).open(directory.join(self.guest.file_name()))?;
        let start = Instant::now();
        while file.try_lock().is_err() {
            require_job(released)?;
            ensure!(start.elapsed() < self.host.agent_timeout + self.host.max_frozen, "an earlier freeze has not ended yet");
            std::thread::sleep(LOCK_POLL_INTERVAL);
        }
        Ok(file)
    }

    /// Succeeds if the guest was frozen until the job has released it, and is thawed now.
    fn hold_frozen(&self, lock: &File, released: &Receiver<()>, on_frozen: impl FnOnce()) -> Result<()> {
        let mut agent = Agent::connect(&self.host, &self.guest)?;
        ensure!(!agent.is_frozen()?, "another application has frozen it, and may thaw it at any time");
        require_job(released)?;
        lock.set_len(1)?;
        match agent.freeze() {
            Ok(()) => on_frozen(),
            Err(FreezeError::Unanswered(error)) => return Err(error),
            Err(FreezeError::Refused(error)) => {
                lock.set_len(0)?;
                return Err(error);
            }
        }
        let release = released.recv_timeout(self.host.max_frozen);
        let was_frozen = thaw(&mut agent).context("it may still be frozen; Luna keeps trying to thaw it while it runs on this host")?;
        lock.set_len(0)?;
        ensure!(was_frozen, "another application has thawed it, so the copy may be only crash-consistent");
        release.map_err(|_| anyhow!("it was thawed after {} s, so the copy may be only crash-consistent", self.host.max_frozen.as_secs()))
    }

    /// Has no time limit, because a paused guest can continue days later.
    fn ensure_thawed(&self, lock: &File) -> Result<()> {
        if lock.metadata()?.len() == 0 {
            return Ok(());
        }
        while Agent::connect(&self.host, &self.guest).and_then(|mut agent| thaw(&mut agent)).is_err() && self.may_be_running() {
            std::thread::sleep(THAW_RETRY_INTERVAL);
        }
        Ok(lock.set_len(0)?)
    }

    fn may_be_running(&self) -> bool {
        match &self.guest {
            GuestId::Proxmox(id) => proxmox::is_running(&self.host, *id),
            GuestId::Libvirt(name) => libvirt::names(&self.host, View::Live).map_or(true, |running| running.contains(name)),
        }
    }
}

/// Returns whether the guest was frozen.
fn thaw(agent: &mut Agent<'_>) -> Result<bool> {
    let is_frozen = agent.is_frozen()?;
    if is_frozen {
        agent.thaw()?;
    }
    Ok(is_frozen)
}
