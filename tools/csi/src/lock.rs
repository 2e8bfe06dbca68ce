//! Keeps the drivers on different hosts apart. Each sidecar elects its own leader, and a former leader's calls may still be running.
//!
//! A lock on an image would conflict with that of its attachment, so each name stands for one byte of a separate, empty file.

use crate::error::coded;
use crate::store::Store;
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::held_locks::HeldLock;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};

const FILE_NAME: &str = ".lock";
/// Most calls take milliseconds, so a short wait saves the caller its backoff.
const MAX_WAIT: Duration = Duration::from_secs(2);

/// Dropping it releases the lock.
pub(crate) struct NameLock {
    held: HeldLock,
    offset: i64,
}

impl NameLock {
    pub(crate) fn take(store: &Store, name: &str) -> Result<Self> {
        store.create_directory(&store.dir)?;
        let path = store.dir.join(FILE_NAME);
        let file =
            File::options().read(true).write(true).create(true).truncate(false).mode(0o600).custom_flags(libc::O_NOFOLLOW).open(&path);
        let offset = blake3::hash(name.as_bytes()).as_bytes()[..7].iter().fold(0, |offset, byte| offset << 8 | i64::from(*byte));
        let lock = Self { held: HeldLock::new(file.with_context(|| format!("cannot open {}", escaped(&path)))?), offset };
        let begun = Instant::now();
        loop {
            match lock.set(libc::F_WRLCK) {
                Err(Errno::EAGAIN | Errno::EINTR) => {
                    ensure!(begun.elapsed() < MAX_WAIT, coded!(Aborted, "another call for {name} is in progress"))
                }
                result => return result.map(|()| lock).with_context(|| format!("cannot lock {}", escaped(&path))),
            }
            std::thread::sleep(MAX_WAIT / 100);
        }
    }

    fn set(&self, kind: i32) -> nix::Result<()> {
        let range = libc::flock { l_type: kind as i16, l_whence: libc::SEEK_SET as i16, l_start: self.offset, l_len: 1, l_pid: 0 };
        fcntl(self.held.file(), FcntlArg::F_OFD_SETLK(&range)).map(drop)
    }
}

impl Drop for NameLock {
    fn drop(&mut self) {
        // FUSE reports a close asynchronously, so the next call could still find the lock taken.
        let _ = self.set(libc::F_UNLCK);
    }
}
