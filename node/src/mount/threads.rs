//! Starts and stops the threads of a mount.

use crate::error::NodeError;
use crate::state::MountState;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Interval of the router's ticks, and of short waits.
pub(super) const TICK: Duration = Duration::from_millis(20);

pub(super) fn spawn(name: &str, f: impl FnOnce() + Send + 'static) -> Result<(), NodeError> {
    std::thread::Builder::new().name(name.into()).spawn(f).map_err(NodeError::system("cannot start a thread"))?;
    Ok(())
}

pub(super) fn stop_threads(mount: &MountState) {
    mount.stop.store(true, Ordering::Release);
    mount.peers.stop();
    mount.host.stop();
}
