//! The lock that admits one run of a schedule to a directory at a time, on all hosts.
//!
//! FUSE does not pass on flock(2) for directories, and a lock on an image would conflict with QEMU's, so this needs a file of its own. The holder
//! deletes it, because Proxmox VE removes the directory of a VM only if that is empty.
//!
//! Invariant: only the holder deletes the file, and a lock on a deleted file does not count.

use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::held_locks::{self, HeldLock};
use rustix::fs::{FlockOperation, Mode, OFlags, flock, fstat};
use rustix::io::Errno;
use std::{
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

const FILE_NAME: &str = luna_format::lock_files::SCHEDULE_LOCK;
/// A run needs seconds for a directory, but the lock of a failed host remains until that host is fenced.
const MAX_WAIT: Duration = Duration::from_mins(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Dropping it releases the lock.
pub(super) struct DirectoryLock {
    path: PathBuf,
    _held: HeldLock,
}

impl DirectoryLock {
    /// Waits for the lock.
    pub(super) fn take(dir: &Path) -> Result<Self> {
        let path = dir.join(FILE_NAME);
        let start = Instant::now();
        loop {
            match try_lock(&path) {
                Ok(Some(file)) => return Ok(Self { path, _held: HeldLock::new(file.into()) }),
                Ok(None) | Err(Errno::WOULDBLOCK | Errno::INTR) => {}
                // The previous holder has just deleted the file.
                Err(Errno::NOENT | Errno::STALE) if dir.is_dir() => {}
                Err(error) => return Err(error).with_context(|| format!("cannot lock {}", escaped(&path))),
            }
            ensure!(
                start.elapsed() < MAX_WAIT,
                "another 'luna snapshot --keep' has held {} for {} s; look for it on all hosts, and see 'luna status'",
                escaped(&path),
                MAX_WAIT.as_secs()
            );
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

fn try_lock(path: &Path) -> rustix::io::Result<Option<OwnedFd>> {
    let flags = OFlags::RDONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = rustix::fs::open(path, flags | luna_client::lock_urgency::open_flags(), Mode::from_raw_mode(0o644))?;
    flock(&file, FlockOperation::NonBlockingLockExclusive)?;
    Ok((fstat(&file)?.st_nlink > 0).then_some(file))
}

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // If the file stays, the next run uses it.
        let _ = held_locks::require_all().and_then(|()| std::fs::remove_file(&self.path));
    }
}
