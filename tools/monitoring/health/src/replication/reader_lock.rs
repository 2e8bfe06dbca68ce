//! The lock and the identity of the *reader*: the child process in which `luna status` and the metrics read the replication sets of a mount.
//!
//! Invariant: a mount has at most one reader. The reader inherits the lock, so one that is stuck in the kernel keeps it even after it was
//! killed, and no further one starts until it has exited.

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The hidden command that the reader runs.
pub const COMMAND: &str = "read-replication";
/// How long a command waits for the reader, including the wait for its lock. Prometheus gives a scrape 10 s.
pub const TIME_LIMIT: Duration = Duration::from_secs(3);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(5);

/// The lock file of the mount with this device number, next to its control socket.
pub fn lock_path(device: &str) -> PathBuf {
    luna_control::names::socket_path(device).with_extension("reader")
}

/// Takes the lock of the mount with this device number. `None` if another process still holds it at the deadline.
pub fn lock(device: &str, deadline: Instant) -> io::Result<Option<File>> {
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(lock_path(device))?;
    loop {
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(Some(file)),
            Err(Errno::WOULDBLOCK) if Instant::now() >= deadline => return Ok(None),
            Err(Errno::WOULDBLOCK) => std::thread::sleep(LOCK_RETRY_DELAY),
            Err(e) => return Err(e.into()),
        }
    }
}
