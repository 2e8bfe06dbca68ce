//! Who has a file open, and what other hosts have done to a file that stays open here without any I/O, as an idle attached image does.
//!
//! A host that wants to free a file's blocks asks for the file's open lock. The request is denied while the file is open here, but it is
//! counted, so this host can notice it without polling the inode.

use super::Fs;
use crate::error::FsError;
use crate::metadata::{inode, lock_names};
use luna_dlm::{LockError, Mode};
use luna_format::Ino;
use luna_format::inode::FLAG_SWEEP;
use std::sync::Arc;

impl Fs {
    /// Whether another host has the file open, or had it open when it failed and is not recovered yet. Returns `None` if the file is open on
    /// this host, because the open lock cannot tell then.
    ///
    /// # Errors
    /// This host has withdrawn.
    pub fn is_open_elsewhere(&self, ino: Ino) -> Result<Option<bool>, FsError> {
        if self.volume.is_open(ino) {
            return Ok(None);
        }
        match self.volume.locks.try_want(&lock_names::open(ino), Mode::Ex) {
            Ok(_hold) => Ok(Some(false)),
            Err(LockError::WouldBlock) => Ok((!self.volume.is_open(ino)).then_some(true)),
            Err(e @ LockError::Withdrawn) => Err(FsError::Withdrawn(e.to_string())),
        }
    }

    /// A number that grows whenever a host asks for the open lock of a file that is open here. [`Self::review_open_file`] is due then.
    pub fn open_lock_contests(&self, ino: Ino) -> u64 {
        self.volume.locks.contests(&lock_names::open(ino))
    }

    /// Whether this host has seen an open file lose its last name. Never waits.
    pub fn is_known_orphan(&self, ino: Ino) -> bool {
        self.inodes.find(ino).is_some_and(|open| open.opens.lock().orphan)
    }

    /// Reads the inode of an open file, and starts to free the blocks that a deleted snapshot has left to it. Returns whether the file has lost
    /// its last name. May wait for other hosts.
    ///
    /// # Errors
    /// The inode cannot be read.
    pub fn review_open_file(self: &Arc<Self>, ino: Ino) -> Result<bool, FsError> {
        let Some(open) = self.inodes.get_used(ino) else { return Ok(false) };
        let stored = self.run_reading([ino], |tx| {
            let stored = inode::get(tx, ino)?;
            // Inside the transaction, so that a deletion cannot come in between. `luna undelete` may have given the file a name again.
            open.opens.lock().orphan = stored.nlink == 0;
            Ok(stored)
        })?;
        let is_deleted = stored.nlink == 0;
        if !is_deleted && stored.flags & FLAG_SWEEP != 0 {
            self.freeing().sweep_soon(open);
        }
        Ok(is_deleted)
    }
}
