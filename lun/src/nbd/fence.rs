//! Orders a `luna serve` to fence one of its clients.

use std::time::Duration;

use super::handshake::Handshake;
use super::reconnect::dial_raw;
use super::wire::{MAX_AHEAD, REPLY_TIMEOUT};
use crate::{FenceOutcome, LunError, LunSpec, Result};

/// Maximum number of steps in which a fence is raised. A slot may have been mounted this often, times [`MAX_AHEAD`].
const MAX_STEPS: u64 = 1024;

/// Makes the `luna serve` at `spec` fence the client `name`, up to and including `incarnation`.
///
/// Only a server that does not know the command cannot fence. A refusal, an error or a silence says nothing about the client's requests.
pub fn client_fence(spec: &LunSpec, name: &str, incarnation: u64) -> FenceOutcome {
    if !matches!(spec, LunSpec::Nbd { .. } | LunSpec::NbdUnix { .. }) {
        return FenceOutcome::CannotFence(format!("{spec}: only 'luna serve' can fence, and this LUN is not an NBD export"));
    }
    let send = |line: &str| command(spec, line, REPLY_TIMEOUT);
    let cannot = || FenceOutcome::CannotFence(format!("{spec}: this server cannot fence; 'luna serve' can"));
    let fence = |incarnation: u64| send(&format!("fence {name} {incarnation}"));
    // A server that has lost its fences knows no incarnation, and takes a high one for a mistake. So raise the fence to it in steps.
    let raise = || {
        let steps = incarnation / MAX_AHEAD;
        let is_raised = |step: u64| matches!(fence(step * MAX_AHEAD), Ok(Some(answer)) if answer.starts_with("ok "));
        steps <= MAX_STEPS && (1..=steps).all(is_raised)
    };
    let answer = match fence(incarnation) {
        Err(LunError::Refused(_) | LunError::Usage(_)) if incarnation > MAX_AHEAD && raise() => fence(incarnation),
        answer => answer,
    };
    match answer {
        Ok(Some(answer)) if answer.starts_with("ok fenced ") => FenceOutcome::Fenced,
        Ok(Some(answer)) => FenceOutcome::MayStillRun(format!("{spec}: {answer}")),
        Ok(None) => cannot(),
        // some servers refuse an unknown command like a wrong one; `luna serve` knows `ping`
        Err(LunError::Refused(_) | LunError::Usage(_)) if matches!(send("ping"), Ok(None)) => cannot(),
        Err(error) => FenceOutcome::MayStillRun(error.to_string()),
    }
}

/// Whether the NBD server at `spec` is `luna serve`. An error says nothing about that.
pub fn server_can_fence(spec: &LunSpec, timeout: Duration) -> Result<bool> {
    Ok(command(spec, "ping", timeout)?.is_some())
}

/// Sends a command line to the `luna serve` at `spec` and returns its reply. `None`: it is another NBD server.
pub(crate) fn command(spec: &LunSpec, line: &str, timeout: Duration) -> Result<Option<String>> {
    let what = spec.to_string();
    let stream = dial_raw(spec, timeout)?;
    Handshake::start(&stream, &what)?.luna(line)
}
