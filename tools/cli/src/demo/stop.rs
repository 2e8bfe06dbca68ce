//! Ctrl-C in the demo: the first one makes the current step fail, so the demo cleans up; a second one ends the process at once.

use anyhow::{Result, bail};
use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering},
};

static STOP_REQUESTED: OnceLock<Arc<AtomicBool>> = OnceLock::new();

/// Installs the handlers for all signals that would kill the demo.
pub fn install() -> Result<()> {
    let flag = STOP_REQUESTED.get_or_init(Arc::default);
    for signal in luna_client::signals::ending_signals() {
        // Registered first, this ends the process if the flag is already set. A terminal that closes sends SIGHUP twice.
        if signal != libc::SIGHUP {
            signal_hook::flag::register_conditional_shutdown(signal, 1, Arc::clone(flag))?;
        }
        signal_hook::flag::register(signal, Arc::clone(flag))?;
    }
    Ok(())
}

/// Fails after the first signal.
pub fn check() -> Result<()> {
    if STOP_REQUESTED.get().is_some_and(|f| f.load(Ordering::Relaxed)) {
        bail!("interrupted");
    }
    Ok(())
}
