//! The exit status of `luna send` and `luna replica`.

use crate::output::finish;
use luna_replication::decision::NeedsDecision;

/// Tells a script that no retry can succeed before an administrator has decided.
const EXIT_STATUS: u8 = 3;

/// Prints the error, if there is one, and returns the exit status.
pub fn exit_status(result: anyhow::Result<()>) -> u8 {
    if let Some(usage) = result.as_ref().err().and_then(|error| error.downcast_ref::<clap::Error>()) {
        let _ = usage.print();
        return u8::try_from(usage.exit_code()).unwrap_or(1);
    }
    let needs_decision = result.as_ref().is_err_and(|error| error.is::<NeedsDecision>());
    let status = finish(result);
    if needs_decision { EXIT_STATUS } else { status }
}
