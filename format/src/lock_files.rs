//! The lock files at which Luna's services queue up behind each other.
//!
//! Nobody is held up while a service stands by, so a request for one of these locks does not hasten the eviction of a silent host. A command
//! that somebody waits for says so by opening the file with `O_DSYNC`, which has no other effect on a file that is never written.
//!
//! Invariant: services need not state anything but the name.

/// Ends the name of every lock file.
const SUFFIX: &str = ".lock";
/// The directory of policies and jobs. Services queue up at all lock files in it.
pub const STORE_DIRECTORY: &str = ".luna-protect";
/// Held by a `luna send --every` of 0.7.0, which may outlast the upgrade of its host.
const SERVICE_LOCK: &str = ".service.lock";
/// Held while a recovery point is sent.
pub const SEND_LOCK: &str = ".send.lock";
/// Held while a recovery point is received.
pub const RECEIVE_LOCK: &str = ".receive.lock";
/// Held by the `luna send --every` of 0.7.0 whose host runs the VM.
const PREFERRED_LOCK: &str = ".preferred.lock";
/// Held while a snapshot schedule works in a directory.
pub const SCHEDULE_LOCK: &str = ".luna-snapshot.lock";

/// Whether services queue up at the file with this name.
pub fn is_queue(name: &[u8], directory_name: impl FnOnce() -> Option<Vec<u8>>) -> bool {
    let is_in_store = || directory_name().is_some_and(|directory| directory == STORE_DIRECTORY.as_bytes());
    let is_listed = || [SERVICE_LOCK, SEND_LOCK, RECEIVE_LOCK, PREFERRED_LOCK, SCHEDULE_LOCK].map(str::as_bytes).contains(&name);
    if name.ends_with(SUFFIX.as_bytes()) { is_listed() || is_in_store() } else { false }
}
