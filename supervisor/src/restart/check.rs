//! Finds out before a restart whether the new executable can take over the mount.

use super::channel::{PROTOCOL_VARIABLE, require_current_supervisor};
use super::child;
use anyhow::{Context, Result, anyhow, bail, ensure};
use luna_client::daemon::{self, SUCCESSOR_FLAG};
use luna_client::failure::one_line;
use luna_client::limited::{self, Outcome};
use luna_control::release::{self, PREVIOUS_RELEASE};
use luna_node::mount::restart::{Requirements, RestartError};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

/// The hidden `luna` subcommand that calls [`answer`].
pub const COMMAND: &str = "restart-check";
const COMPATIBLE: &str = "compatible";
/// The check includes finding and reading the volume. Applications keep running meanwhile.
const MAX_CHECK_TIME: Duration = Duration::from_mins(1);

/// Returns the mount point in the command line of a daemon. Fails unless this executable accepts all of it.
type CheckCommandLine = fn(&[OsString]) -> Result<PathBuf>;

/// What the running daemon asks. Every release ignores the fields that it does not know.
#[derive(Deserialize, Serialize)]
pub(super) struct Question {
    #[serde(flatten)]
    requirements: Requirements,
    /// How the successor will be started.
    command_line: Vec<OsString>,
}

impl Question {
    pub(super) fn new(requirements: Requirements, arguments: &[OsString]) -> Self {
        Self { requirements, command_line: [&["luna".into()], arguments, &[SUCCESSOR_FLAG.into()]].concat() }
    }

    fn check(&self, check_command_line: CheckCommandLine) -> Result<()> {
        let dir = check_command_line(&self.command_line)
            .map_err(|error| RestartError::Incompatible(format!("does not accept the mount options ({})", one_line(&error))))?;
        ensure!(!release::is_unsupported(&daemon::status(&dir)?.version), TooOldForRestart);
        // This process has the environment of the daemon, which lacks the variable if there is no supervisor.
        if std::env::var_os(PROTOCOL_VARIABLE).is_some() {
            require_current_supervisor()?;
        }
        self.requirements.check()?;
        Ok(self.requirements.rehearse()?)
    }
}

/// The daemon of a mount cannot pass it to this release.
#[derive(Debug, thiserror::Error)]
#[error(
    "the daemon is of a release before {PREVIOUS_RELEASE}; install {PREVIOUS_RELEASE} and run its 'luna restart' first, or \
     migrate the VMs, unmount the volume, and mount it again"
)]
pub struct TooOldForRestart;

/// Asks the new executable whether it meets the requirements.
pub(super) fn ask(program: &File, question: &Question) -> Result<()> {
    let mut command = child::command(program);
    command.args([COMMAND, &serde_json::to_string(question)?]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn()?;
    let mut pipe = child.stdout.take().context("cannot read its answer")?;
    if limited::wait(child, MAX_CHECK_TIME)? == Outcome::TimedOut {
        bail!("it does not respond, or cannot read the volume in time");
    }
    let mut answer = Vec::new();
    pipe.read_to_end(&mut answer)?;
    match String::from_utf8_lossy(&answer).trim() {
        COMPATIBLE => Ok(()),
        "" => bail!("it is not a version of Luna that supports restarts"),
        reason => bail!("{reason}"),
    }
}

/// Prints whether this executable can take over a mount.
pub fn answer(question: &str, check_command_line: CheckCommandLine) -> Result<()> {
    let verdict = match serde_json::from_str::<Question>(question) {
        Ok(question) => question.check(check_command_line),
        // Every supported release sends all fields.
        Err(error) if error.to_string().starts_with("missing field") => Err(TooOldForRestart.into()),
        Err(error) => Err(anyhow!("it cannot read the requirements of the running daemon ({error})")),
    };
    println!("{}", verdict.map_or_else(|error| one_line(&error), |()| COMPATIBLE.into()));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_requirements_are_met() -> Result<()> {
        for line in crate::golden_tests::lines("check.jsonl") {
            serde_json::from_str::<Question>(&line)?.requirements.check()?;
        }
        Ok(())
    }
}
