//! Checks that the LUNs of a mount respond. While a LUN is unreachable, every process that needs it blocks in the kernel, and not even
//! SIGKILL ends the wait. Commands therefore ask the daemon before they touch the volume.
//!
//! Invariant: nothing here reads from the volume. Only root can ask the daemon; the commands of other users start without this check.

use crate::absence::Absence;
use crate::daemon;
use crate::mounts::{self, Mount};
use crate::paste::path;
use crate::progress::notice;
use anyhow::{Result, bail};
use luna_control::state::HostState;
use luna_lun::Reminder;
use std::{
    path::Path,
    time::{Duration, Instant},
};

/// Polling interval while a command waits for the LUN.
const TICK: Duration = Duration::from_millis(300);

/// What to do while the LUN is unreachable.
#[derive(Debug, Clone, Copy, Default)]
pub struct Patience {
    /// Wait for the LUN instead of failing.
    pub wait: bool,
}

/// The first LUN of the mount that does not answer, and since when. Fails if the daemon hangs: then the command would hang too.
fn silent_lun(dir: &Path) -> Result<Option<(String, Duration)>> {
    let status = match daemon::status(dir) {
        Err(e) if Absence::of(&e) == Some(Absence::Silent) => return Err(e),
        // a host that was evicted gets errors immediately
        status => status.ok().filter(|status| status.state != HostState::Withdrawn).unwrap_or_default(),
    };
    let silent = status.fields.silent_luns.into_iter().next();
    Ok(silent.map(|silent| (silent.lun.unwrap_or_else(|| "LUN".into()), Duration::from_millis(silent.ms))))
}

/// Fails if a LUN of the mount does not answer, or waits for it. Keep the result as long as the command uses the volume: if the LUN becomes unreachable
/// meanwhile, it says so. `patience`: `None` if the command cannot wait.
pub fn require_lun(mount: &Mount, patience: Option<Patience>) -> Result<Reminder> {
    let dir = mount.dir.clone();
    let begun = Instant::now();
    let mut is_told = false;
    while let Some((lun, silence)) = silent_lun(&dir)? {
        let what = format!("{lun} has not answered for {} s", silence.as_secs());
        let Some(Patience { wait: true }) = patience else {
            let how = if patience.is_some() { ", or use --wait to wait for it" } else { "" };
            bail!("{what}, so nothing was done; check its paths with 'luna status {}'{how}", path(&dir));
        };
        if !is_told {
            notice(format!("{what}; waiting for it"));
            is_told = true;
        }
        std::thread::sleep(TICK);
    }
    if is_told {
        notice(format!("the LUN is reachable again after {} s", begun.elapsed().as_secs()));
    }
    if !patience.is_some_and(|patience| patience.wait) {
        crate::looking::give_up_when_blocked(&dir);
    }
    Ok(Reminder::new(move || {
        // the daemon needs some seconds to know it
        while let Ok(silent) = silent_lun(&dir) {
            let Some((lun, _)) = silent else {
                std::thread::sleep(3 * TICK);
                continue;
            };
            return notice(format!(
                "{lun} is unreachable; waiting for it. The operation may still take effect even if you interrupt this command"
            ));
        }
    }))
}

/// [`require_lun`] for the mount that a path leads to, if it leads to one.
pub fn require_lun_of(path: &Path, patience: Option<Patience>) -> Result<Option<Reminder>> {
    mounts::holding(path)?.map(|mount| require_lun(&mount, patience)).transpose()
}
