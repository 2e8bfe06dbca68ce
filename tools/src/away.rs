//! Whether the LUNs of a mount answer. While one is away, the kernel keeps every program that needs it, and even SIGKILL does not end the wait.
//! So a command asks the daemon first.
//!
//! Invariant: nothing here reads from the volume. Only root can ask the daemon; the commands of other users start without this check.

use crate::{
    control,
    mounts::{self, Mount},
};
use anyhow::{Result, bail};
use clap::Args;
use luna_lun::Reminder;
use luna_node::paste::path;
use std::{
    io::{Error, ErrorKind},
    path::Path,
    time::{Duration, Instant},
};

/// Interval of the questions while a command waits for the LUN.
const TICK: Duration = Duration::from_millis(300);

/// What to do while the LUN is away.
#[derive(Debug, Clone, Copy, Args)]
pub struct Patience {
    /// If the LUN does not answer, wait for it; Ctrl-C ends the wait. Without this option, the command ends at once
    #[arg(long)]
    pub wait: bool,
}

/// The first LUN of the mount that does not answer, and since when. Fails if the daemon hangs: then the command would hang too.
fn silent_lun(dir: &Path) -> Result<Option<(String, Duration)>> {
    let is_silence = |e: &Error| matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut);
    let status = match control::status(dir) {
        Err(e) if e.downcast_ref().is_some_and(is_silence) => return Err(e),
        // a host that was evicted gets errors at once
        status => status.ok().filter(|status| status.state != "withdrawn").unwrap_or_default(),
    };
    let silent = status.fields.silent_luns.into_iter().next();
    Ok(silent.map(|silent| (silent.lun.unwrap_or_else(|| "LUN".into()), Duration::from_millis(silent.ms))))
}

/// Fails if a LUN of the mount does not answer, or waits for it. Keep the result as long as the command uses the volume: if the LUN goes away
/// meanwhile, it says so. `patience`: `None` if the command cannot wait.
pub fn require_lun(mount: &Mount, patience: Option<Patience>) -> Result<Reminder> {
    let (dir, begun, mut is_told) = (mount.dir.clone(), Instant::now(), false);
    while let Some((lun, silence)) = silent_lun(&dir)? {
        let what = format!("{lun} has not answered for {} s", silence.as_secs());
        let Some(Patience { wait: true }) = patience else {
            let how = if patience.is_some() { "; --wait waits for it" } else { "" };
            bail!("{what}, so nothing was done; check the paths to it with 'luna status {}'{how}", path(&dir));
        };
        if !is_told {
            eprintln!("luna: {what}; waiting for it");
            is_told = true;
        }
        std::thread::sleep(TICK);
    }
    if is_told {
        eprintln!("luna: it answers again, after {} s", begun.elapsed().as_secs());
    }
    Ok(Reminder::new(move || {
        // the daemon needs some seconds to know it
        while let Ok(silent) = silent_lun(&dir) {
            let Some((lun, _)) = silent else {
                std::thread::sleep(3 * TICK);
                continue;
            };
            return eprintln!("luna: {lun} does not answer; waiting for it. What has begun may take effect even if you end this command");
        }
    }))
}

/// [`require_lun`] for the mount that a path leads to, if it leads to one.
pub fn require_lun_of(path: &Path, patience: Option<Patience>) -> Result<Option<Reminder>> {
    mounts::holding(path)?.map(|mount| require_lun(&mount, patience)).transpose()
}
