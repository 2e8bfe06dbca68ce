//! Finds out before a restart whether the new executable can take over the mount.

use super::supervisor;
use anyhow::{Result, bail};
use luna_node::mount::restart::Requirements;
use std::fs::File;
use std::process::Stdio;
use std::time::{Duration, Instant};

/// The hidden `luna` subcommand that calls [`answer`].
pub const COMMAND: &str = "restart-check";
const COMPATIBLE: &str = "compatible";
const MAX_CHECK_TIME: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Asks the new executable whether it meets the requirements.
pub(super) fn ask(program: &File, requirements: &str) -> Result<()> {
    let mut command = supervisor::command(program);
    command.args([COMMAND, requirements]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn()?;
    let begun = Instant::now();
    while child.try_wait()?.is_none() {
        if begun.elapsed() > MAX_CHECK_TIME {
            child.kill().and_then(|()| child.wait())?;
            bail!("it does not respond");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    match String::from_utf8_lossy(&child.wait_with_output()?.stdout).trim() {
        COMPATIBLE => Ok(()),
        "" => bail!("it is not a version of Luna that supports restarts"),
        reason => bail!("{reason}"),
    }
}

/// Prints whether this executable can take over a mount.
pub fn answer(requirements: &str) -> Result<()> {
    let verdict = serde_json::from_str::<Requirements>(requirements)?.check();
    println!("{}", verdict.map_or_else(|error| error.to_string(), |()| COMPATIBLE.into()));
    Ok(())
}
