//! What close(2) and syncfs(2) wait for. `mv` deletes its source as soon as close(2) has succeeded, and scripts rely on `cp && sync`.
//!
//! Invariants:
//! - After a success, all that this host had written before the call is durable: to that file for close(2), and anywhere for syncfs(2).
//! - Neither call waits for another host, unless data was lost. A host makes its changes durable before it releases their lock.
//! - Neither call waits for space on a full LUN, because the caller may be the one who would make room. It gets ENOSPC, and the data stays
//!   in the buffer.

use super::Fs;
use crate::error::FsError;
use crate::file::OpenFile;
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use std::sync::Arc;

impl Fs {
    /// close(2) by a process that has written through this handle. `done` runs on a worker thread.
    pub(crate) fn sync_at_close(self: &Arc<Self>, file: Arc<OpenFile>, done: impl FnOnce(Result<(), FsError>) + Send + 'static) {
        let fs = Arc::clone(self);
        self.write_buffers_then(vec![Arc::clone(&file.inode)], FileIo::has_stuck_appends_at_close, move |written| {
            let result = written.and_then(|()| fs.io.sync_own_changes(&file.inode, true)).and_then(|()| fs.report_loss_at_close(&file));
            // The kernel releases the handle right after the reply.
            drop(file);
            done(result);
        });
    }

    /// Tools such as `qemu-img` ignore the error, so the file gets its mark before they exit.
    fn report_loss_at_close(&self, file: &OpenFile) -> Result<(), FsError> {
        self.store_mark_now(file.ino());
        self.io.lost(file).map_or_else(|| file.check_no_lost_writes(), Err)
    }

    /// syncfs(2) and sync(2). It fails as long as a file has lost data whose loss no fsync(2) has reported. `done` runs on a worker thread.
    pub(crate) fn sync_file_system(self: &Arc<Self>, done: impl FnOnce(Result<(), FsError>) + Send + 'static) {
        let fs = Arc::clone(self);
        let mut inodes = self.inodes.all();
        inodes.retain(|inode| inode.appends.end() != 0);
        self.write_buffers_then(inodes, FileIo::has_stuck_appends, move |written| {
            let synced = fs.volume.sync_all();
            done(written.and(synced).and_then(|()| fs.check_no_unreported_loss()));
        });
    }

    /// A LUN that has only just refused a write gets a second chance. No thread waits in between.
    fn write_buffers_then(
        self: &Arc<Self>,
        mut inodes: Vec<Arc<OpenInode>>,
        is_stuck: fn(&FileIo, &Arc<OpenInode>) -> bool,
        then: impl FnOnce(Result<(), FsError>) + Send + 'static,
    ) {
        let fs = Arc::clone(self);
        self.pool.spawn(move || {
            let was_full = fs.volume.disk.is_full();
            inodes.retain(|inode| is_stuck(&fs.io, inode));
            if inodes.is_empty() {
                then(Ok(()));
            } else if was_full {
                then(Err(FsError::data_without_space()));
            } else {
                Arc::clone(&fs.io).when_space(move || fs.write_buffers_then(inodes, is_stuck, then));
            }
        });
    }
}
