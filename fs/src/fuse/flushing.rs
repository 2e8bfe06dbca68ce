//! FLUSH, which the kernel sends for each close(2) of a descriptor.
//!
//! Invariant: the POSIX locks of the process are released first, so that a process that is killed while it waits for the LUN leaves none.

use super::convert::{errno, reply_empty};
use super::locks;
use super::request::FuseRequest;
use super::resend::FAILED_HANDLE;
use fuser::{FileHandle, LockOwner, ReplyEmpty};
use std::sync::Arc;

impl FuseRequest<'_> {
    /// `tid` is the thread that closes the descriptor.
    pub(super) fn flush_handle(&self, tid: u32, fh: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        let Some(file) = self.file(fh) else { return reply.error(FAILED_HANDLE) };
        self.owners.remove(file.ino(), fh.0, owner.0);
        if file.written_by.includes(owner.0) {
            let fs = Arc::clone(&self.fs);
            let inode = Arc::clone(&file.inode);
            let reply = self.watcher.watch(tid, reply);
            return locks::release_owner(&self.fs, &inode, fh.0, owner.0, move || fs.sync_at_close(file, |got| reply_empty(got, reply)));
        }
        let lost = self.fs.io.lost(&file);
        let reply = self.watcher.count(reply);
        locks::release_owner(&self.fs, &file.inode, fh.0, owner.0, move || match lost {
            None => reply.send(ReplyEmpty::ok),
            Some(e) => reply.error(errno(&e)),
        });
    }
}
