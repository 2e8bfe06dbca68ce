//! Admits a request that changes a file lock, and records its owner. `locks.rs` then takes it to the lock manager.

use super::locks::{self, LockRequest, OnConflict};
use super::request::FuseRequest;
use super::resend::FAILED_HANDLE;
use fuser::{FileHandle, LockType, ReplyEmpty, Request};
use std::sync::Arc;

/// The arguments of F_SETLK, F_SETLKW or flock(2).
#[derive(Clone, Copy)]
pub(super) struct WantedLock {
    pub(super) owner: u64,
    pub(super) start: u64,
    pub(super) end: u64,
    pub(super) typ: LockType,
    pub(super) pid: u32,
}

impl FuseRequest<'_> {
    /// F_SETLK, F_SETLKW and flock(2).
    pub(super) fn set_lock(&self, req: &Request, fh: FileHandle, wanted: WantedLock, on_conflict: OnConflict, reply: ReplyEmpty) {
        let Some(file) = self.file(fh) else { return reply.error(FAILED_HANDLE) };
        let WantedLock { owner, start, end, typ, pid } = wanted;
        let lock = LockRequest { inode: Arc::clone(&file.inode), handle: fh.0, owner, start, end, typ, pid, tid: req.pid() };
        if typ != LockType::Unlock {
            if self.failed_processes.has_thread(req.pid()) {
                return reply.error(FAILED_HANDLE);
            }
            self.readers.lanes.wait_for_precedents();
            self.owners.add(file.ino(), fh.0, owner);
            crate::mount::open_disks::note_lock(&file, start, end, pid);
        }
        locks::set_lock(&self.fs, &self.waiters, &lock, on_conflict, self.watcher.count(reply));
    }
}
