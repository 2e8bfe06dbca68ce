//! Finds out before a restart whether the new executable can take over the mount.

use super::child;
use anyhow::{Context, Result, bail};
use luna_client::daemon::SUCCESSOR_FLAG;
use luna_client::failure::one_line;
use luna_client::limited::{self, Outcome};
use luna_node::mount::restart::{Requirements, RestartError};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::fs::File;
use std::io::Read;
use std::process::Stdio;
use std::time::Duration;

/// The hidden `luna` subcommand that calls [`answer`].
pub const COMMAND: &str = "restart-check";
const COMPATIBLE: &str = "compatible";
/// The check includes finding and reading the volume. Applications keep running meanwhile.
const MAX_CHECK_TIME: Duration = Duration::from_secs(60);

/// Fails unless this executable accepts the command line of a daemon.
type CheckCommandLine = fn(&[OsString]) -> Result<()>;

/// What the running daemon asks. Every release ignores the fields that it does not know.
#[derive(Deserialize, Serialize)]
pub(super) struct Question {
    #[serde(flatten)]
    requirements: Requirements,
    /// How the successor will be started. Release 0.3.0 neither sends nor checks this.
    command_line: Option<Vec<OsString>>,
}

impl Question {
    pub(super) fn new(requirements: Requirements, arguments: &[OsString]) -> Self {
        Self { requirements, command_line: Some([&["luna".into()], arguments, &[SUCCESSOR_FLAG.into()]].concat()) }
    }

    fn check(&self, check_command_line: CheckCommandLine) -> Result<(), RestartError> {
        self.requirements.check()?;
        let accepted = self.command_line.as_deref().map_or(Ok(()), check_command_line);
        accepted.map_err(|error| RestartError::Incompatible(format!("does not accept the mount options ({})", one_line(&error))))
    }
}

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
    let verdict = serde_json::from_str::<Question>(question)?.check(check_command_line);
    println!("{}", verdict.map_or_else(|error| error.to_string(), |()| COMPATIBLE.into()));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_requirements_are_met() -> Result<()> {
        for line in crate::golden_tests::lines("check.jsonl") {
            serde_json::from_str::<Question>(&line)?;
            // The LUN that it would open is gone.
            let mut fields: serde_json::Map<String, serde_json::Value> = serde_json::from_str(&line)?;
            fields.remove("rehearsal");
            serde_json::from_value::<Question>(fields.into())?.check(|_| Ok(()))?;
        }
        Ok(())
    }
}
