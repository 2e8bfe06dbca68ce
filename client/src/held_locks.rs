//! The file locks under which this process works. A mount that resumes after a crash or an eviction may have lost one to another host.
//!
//! The daemon then fails this process's changes to that volume. It cannot stop those to a backup share, a replica or the host itself, so
//! each step that commits calls [`require_all`] first.

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::sync::{Arc, Weak};
use std::thread::{self, ThreadId};

static HELD: Mutex<Vec<(ThreadId, Weak<File>)>> = Mutex::new(Vec::new());

/// A file that this process has locked. Dropping it closes the file.
#[derive(Debug)]
pub struct HeldLock(Arc<File>);

impl HeldLock {
    /// Has [`require_all`] check the lock on `file`.
    pub fn new(file: File) -> Self {
        let file = Arc::new(file);
        let mut held = HELD.lock();
        held.retain(|(_, other)| other.strong_count() > 0);
        held.push((thread::current().id(), Arc::downgrade(&file)));
        Self(file)
    }

    /// The locked file.
    pub fn file(&self) -> &File {
        &self.0
    }
}

/// A lock is only ever lost together with its handle, so any request through that handle is a test.
fn is_lost(file: &File) -> bool {
    let mut range = libc::flock { l_type: libc::F_RDLCK as i16, l_whence: libc::SEEK_SET as i16, l_start: 0, l_len: 1, l_pid: 0 };
    matches!(fcntl(file, FcntlArg::F_OFD_GETLK(&mut range)), Err(Errno::EIO | Errno::ENOTCONN | Errno::ECONNABORTED | Errno::ESTALE))
}

/// Fails if this process has lost one of its locks. Waits while their mount has no daemon.
pub fn require_all() -> io::Result<()> {
    require(|_| true)
}

/// Like [`require_all`], for a server whose other threads work on other volumes.
pub fn require_those_of_thread() -> io::Result<()> {
    require(|holder| holder == thread::current().id())
}

fn require(is_relevant: impl Fn(ThreadId) -> bool) -> io::Result<()> {
    let held: Vec<Arc<File>> =
        HELD.lock().iter().filter(|(holder, _)| is_relevant(*holder)).filter_map(|(_, file)| file.upgrade()).collect();
    if held.iter().any(|file| is_lost(file)) {
        return Err(io::Error::other("this command has lost its lock in a daemon crash or an eviction; see 'luna status'"));
    }
    Ok(())
}
