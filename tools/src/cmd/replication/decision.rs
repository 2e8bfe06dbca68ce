//! Failures that no retry can cure, and their exit status.

use crate::failure::finish;

/// The service unit does not restart a command that exits with it.
const EXIT_STATUS: u8 = 3;

/// An administrator must decide how to go on.
#[derive(Debug)]
pub struct NeedsDecision(pub String);

impl std::fmt::Display for NeedsDecision {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for NeedsDecision {}

/// Prints the error, if there is one, and returns the exit status.
pub fn exit_status(result: anyhow::Result<()>) -> u8 {
    let needs_decision = result.as_ref().is_err_and(|error| error.is::<NeedsDecision>());
    let status = finish(result);
    if needs_decision { EXIT_STATUS } else { status }
}
