//! Passes a FUSE connection to the successor of this process (`luna restart`).
//!
//! Invariant: when the state is saved, every request that this process has read has its reply, and no thread is inside an invalidation. That
//! could wait for a queued request, and the process could then never exit.

use super::handshake::Handshake;
use super::known::KnownInode;
use super::readers::Readers;
use super::request::{FuseHandler, SessionState};
use super::{FuseMount, connect, serve};
use crate::metadata::lock_names;
use crate::mount::Fs;
use fuser::Session;
use luna_dlm::Name;
use luna_dlm::posix::{Op, PosixLock};
use luna_format::Ino;
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};
use rustix::fs::{AtFlags, CWD, StatxFlags};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// What the kernel expects the daemon to remember.
#[derive(Clone, Deserialize, Serialize)]
pub struct SavedSession {
    device: String,
    handshake: Handshake,
    known: HashMap<Ino, KnownInode>,
    unlinked: BTreeSet<Ino>,
    lock_owners: BTreeSet<(Ino, u64, u64)>,
    has_abandoned: bool,
}

/// No further requests are read until this is dropped.
pub struct PausedSession<'a> {
    mount: &'a FuseMount,
    fs: &'a Fs,
    state: Arc<SessionState>,
    no_invalidations: Option<RwLockWriteGuard<'a, ()>>,
}

/// The session of a successor, before it reads requests. Dropping it leaves the mount as it is.
pub struct ResumedSession {
    device: String,
    handshake: Handshake,
    connection: OwnedFd,
    session: Session<FuseHandler>,
    state: Arc<SessionState>,
    invalidations: Arc<RwLock<()>>,
}

impl FuseMount {
    /// Whether its mount point still leads to this file system.
    pub fn is_on_mount_point(&self) -> bool {
        let root = rustix::fs::statx(CWD, &self.dir, AtFlags::STATX_DONT_SYNC, StatxFlags::empty());
        root.is_ok_and(|root| format!("{}:{}", root.stx_dev_major, root.stx_dev_minor) == self.device) && self.is_connected()
    }

    /// A thread that waits for a file lock. Its request could not be passed on.
    pub fn lock_waiter(&self) -> Option<u32> {
        self.state.upgrade()?.waiters.any()
    }

    /// A copy of the open `/dev/fuse`.
    pub fn connection(&self) -> io::Result<OwnedFd> {
        self.connection.try_clone()
    }

    /// The part of the session that never changes; the mirror has the rest. `None` if the kernel cannot resend requests.
    pub fn save_for_crash(&self) -> Option<SavedSession> {
        Some(SavedSession {
            device: self.device.clone(),
            handshake: self.handshake.clone().filter(Handshake::offers_resend)?,
            known: HashMap::new(),
            unlinked: BTreeSet::new(),
            lock_owners: BTreeSet::new(),
            has_abandoned: true,
        })
    }

    /// Begins to stop the readers. Only one pause may exist at a time.
    ///
    /// # Errors
    /// The session has ended, or no thread can be started.
    pub fn pause<'a>(&'a self, fs: &'a Fs) -> io::Result<PausedSession<'a>> {
        let state = self.state.upgrade().ok_or(io::ErrorKind::NotConnected)?;
        state.readers.pause();
        fs.io.is_draining.store(true, Ordering::Release);
        let paused = PausedSession { mount: self, fs, state: Arc::clone(&state), no_invalidations: None };
        let dir = self.dir.clone();
        // An idle reader stops only after a request. The last of these stays unread, so the kernel withdraws it when this process exits.
        let wake_readers = move || while state.readers.is_paused() && rustix::fs::statfs(&dir).is_ok() {};
        luna_sys::threads::spawn("luna-restart", wake_readers)?;
        Ok(paused)
    }
}

impl PausedSession<'_> {
    /// Whether the readers have stopped, and all requests that they have read have their replies.
    pub fn is_drained(&self) -> bool {
        self.state.readers.have_stopped() && self.state.watcher.unsent_replies() == 0
    }

    /// Like [`Self::is_drained`], but requests may be waiting for a file lock.
    pub fn has_only_lock_waiters(&self) -> bool {
        self.state.readers.have_stopped() && self.state.watcher.unsent_replies() <= self.state.waiters.count()
    }

    /// Fills the new mirror of a running mount. Call it once there are only lock waiters. `file_locks` are all that this host holds.
    pub fn fill_mirror(&self, file_locks: &[(Name, PosixLock)]) {
        let Some(mirror) = self.fs.io.mirror.get() else { return };
        self.fs.mirror_open_files(mirror);
        let handles: HashMap<_, _> =
            self.state.owners.all.lock().iter().map(|(ino, handle, owner)| ((lock_names::posix(*ino), *owner), (*ino, *handle))).collect();
        for (name, lock) in file_locks {
            if let Some((ino, handle)) = handles.get(&(*name, lock.owner.id)) {
                self.fs.mirror_file_lock(*ino, *handle, Op::Set { lock: *lock, wait: false });
            }
        }
        self.state.follow_mirror(self.fs);
    }

    /// Call this once the session is drained. `None` if an invalidation has not ended within `limit`.
    pub fn save(&mut self, limit: Duration) -> Option<SavedSession> {
        self.no_invalidations = Some(self.mount.invalidations.try_write_for(limit)?);
        let known = self.state.known.all.lock().clone();
        let unlinked = self.state.ttls.unlinked.lock().clone();
        Some(SavedSession {
            device: self.mount.device.clone(),
            handshake: self.mount.handshake.clone()?,
            known,
            unlinked,
            lock_owners: self.state.owners.all.lock().clone(),
            has_abandoned: self.state.watcher.has_abandoned(),
        })
    }
}

impl Drop for PausedSession<'_> {
    fn drop(&mut self) {
        self.fs.io.is_draining.store(false, Ordering::Release);
        self.state.readers.resume();
    }
}

impl SavedSession {
    /// Each file that applications may have locked, with the owner of the lock.
    pub fn lock_owners(&self) -> impl Iterator<Item = (Ino, u64)> {
        self.lock_owners.iter().map(|(ino, _, owner)| (*ino, *owner))
    }

    /// Connects `fs` to the inherited `/dev/fuse`.
    ///
    /// # Errors
    /// This version cannot serve the connection as it was negotiated.
    pub fn resume(self, fs: &Arc<Fs>, connection: OwnedFd, lanes: Option<usize>) -> io::Result<ResumedSession> {
        let state = Arc::new(SessionState::new(Readers::new(lanes, &connection)?));
        *state.known.all.lock() = self.known;
        *state.ttls.unlinked.lock() = self.unlinked;
        *state.owners.all.lock() = self.lock_owners;
        state.watcher.inherit(self.has_abandoned);
        let session = self.handshake.replay(FuseHandler::new(fs, &state), &connection)?;
        let invalidations = connect(fs, &session, &state);
        Ok(ResumedSession { device: self.device, handshake: self.handshake, connection, session, state, invalidations })
    }
}

impl ResumedSession {
    /// Starts to read requests. The saved state is outdated from then on.
    ///
    /// # Errors
    /// No thread can be started.
    pub fn start(self, fs: &Fs, dir: &Path) -> io::Result<FuseMount> {
        if let Some(mirror) = fs.io.mirror.get() {
            self.state.failed_processes.follow_mirror(mirror, &self.device);
        }
        Ok(FuseMount {
            dir: dir.to_owned(),
            device: self.device,
            connection: self.connection,
            session: Mutex::new(Some(serve(fs, self.session, &self.state)?)),
            handshake: Some(self.handshake),
            state: Arc::downgrade(&self.state),
            invalidations: self.invalidations,
        })
    }
}
