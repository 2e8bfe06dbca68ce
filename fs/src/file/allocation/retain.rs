//! Retains the content of an image that is about to be truncated to zero bytes, as `cp` and `qemu-img create` do before they write.
//!
//! Invariant: the image's tree is on the LUN when another inode gets it, because that inode's lock does not cover dirty blocks of this one.

use crate::error::FsError;
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::file::pages::InodeAccess;
use crate::metadata::retained;
use crate::volume::Wait;
use std::time::Duration;

/// Attempts to find the tree written back. Only the sweep after a deleted snapshot can change it in between.
const MAX_ATTEMPTS: u32 = 3000;
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

impl FileIo {
    /// Moves the content of an image into a retained one, if the volume is set to retain it. The caller has EX and the exclusive I/O lock.
    pub(in crate::file) fn retain_content(&self, inode: &OpenInode, access: &InodeAccess) -> Result<(), FsError> {
        let ino = inode.ino;
        if !matches!(self.transact(inode, access, Wait::Yes, |tx| retained::has_content_to_retain(tx, ino))?, Some((true, _))) {
            return Ok(());
        }
        self.free_all_staged(inode, access)?;
        for _ in 0..MAX_ATTEMPTS {
            self.volume.write_back(inode.handle.name())?;
            match self.transact(inode, access, Wait::Yes, |tx| retained::retain_content(tx, ino)) {
                Ok(_) => {
                    // The cached tree nodes belong to the retained image now, which may change or free them under its own lock.
                    self.volume.meta.lock().drop_clean(inode.handle.name());
                    inode.ahead.note_truncation(0);
                    return Ok(());
                }
                Err(FsError::WouldBlock) => self.volume.sleep(RETRY_INTERVAL),
                Err(FsError::SpaceComing) => return Err(FsError::SpaceComing),
                // Truncating must work on a full volume, where the content would be given up anyway.
                Err(error) if error.errno() == libc::ENOSPC => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        Err(FsError::WouldBlock)
    }
}
