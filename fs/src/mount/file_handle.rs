//! Finds the file that a file handle names (open_by_handle_at(2), NFS), when the kernel no longer has its inode.
//!
//! The number in a handle may be arbitrarily old, or come from before the LUN was restored, so its block may have any other use.
//!
//! Invariant: such a block is never taken for an inode, nor for damage. The kernel compares the generation.

use super::Fs;
use crate::error::FsError;
use crate::metadata::{alloc, inode, lock_names};
use crate::op::{self, Attr};
use luna_dlm::Mode;
use luna_format::{CheckError, Ino};

impl Fs {
    /// Files without a name are not found: they include retained images and hidden snapshots. May wait for other hosts.
    pub(crate) fn lookup_handle(&self, ino: Ino) -> Result<Attr, FsError> {
        let sb = self.volume.sb();
        let is_orphan_dir = (sb.orphan_ino..sb.orphan_ino + u64::from(sb.slots)).contains(&ino);
        if is_orphan_dir || !self.run(|tx| alloc::is_in_metadata_segment(tx, ino))? {
            return Err(FsError::Stale);
        }
        self.probe_inode(ino)?;
        let attr = self.run_reading([ino], |tx| op::getattr(tx, ino).map(|attr| self.with_pending_writes(attr)))?;
        if attr.nlink == 0 { Err(FsError::Stale) } else { Ok(attr) }
    }

    /// Reads the block outside of a transaction, which would record one that was never written as damage.
    fn probe_inode(&self, ino: Ino) -> Result<(), FsError> {
        let _hold = self.volume.locks.hold(&lock_names::inode(ino), Mode::Cr).map_err(|e| FsError::Withdrawn(e.to_string()))?;
        if self.volume.meta.lock().get(ino).is_some() {
            return Ok(());
        }
        match self.volume.fetch(&inode::fetch_of(ino)) {
            Err(FsError::Corrupt(error)) if !matches!(error, CheckError::Checksum { .. }) => Err(FsError::Stale),
            fetched => fetched,
        }
    }
}
