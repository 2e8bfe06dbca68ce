//! `luna split`: copies what a disk borrows from other versions, while programs use the disk on any host. Then it leaves them.
//!
//! Invariants:
//! - A chunk is read and written under EX and the exclusive I/O lock, like a write of a part of a block. So no write in between is lost.
//! - A disk leaves its origin only after a search has found nothing that is inherited, and only if it has borrowed nothing since the search began.
//!   A rollback and a snapshot lend it everything again.
//! - Who can write a disk can send all of this in any order, and an old proof again.

use super::Fs;
use super::versions::AtRest;
use crate::error::FsError;
use crate::file::pages::InodeAccess;
use crate::metadata::transaction::Tx;
use crate::metadata::{extent, inode, orphan, version};
use crate::volume::Wait;
use luna_format::Ino;
use luna_format::inode::Inode;
use std::hash::BuildHasher;
use std::sync::Arc;

/// Blocks that are copied in one call (1 MiB). Writes wait meanwhile, also in the kernel: it locks the file while an extended attribute is set.
const CHUNK: u64 = 256;

impl Fs {
    /// The first block from `from` on that the disk borrows.
    pub(super) fn next_inherited(&self, ino: Ino, mut from: u64) -> Result<Option<u64>, FsError> {
        while from < u64::MAX {
            match self.run_reading([ino], |tx| extent::find_inherited(tx, ino, from))? {
                Ok(inherited) => return Ok(Some(inherited.logical)),
                Err(next) => from = next,
            }
        }
        Ok(None)
    }

    /// Searches the whole disk for something that it borrows. Returns the first block, or what shows [`Self::leave_versions`] that there is
    /// none.
    pub(crate) fn search_inherited(&self, ino: Ino) -> Result<Result<u64, String>, FsError> {
        let before = self.run_reading([ino], |tx| inode::get(tx, ino))?;
        Ok(self.next_inherited(ino, 0)?.ok_or_else(|| self.nothing_inherited(ino, &before)))
    }

    /// Proves that a search has found nothing, if the inode was `i` when it began. Programs cannot make it up.
    ///
    /// Each time that an inode borrows something, its birth number grows, and its list of dropped blocks becomes empty. Hosts with an older
    /// version give it a lower birth number at a rollback: for them, the proof has the end of the list too.
    fn nothing_inherited(&self, ino: Ino, i: &Inode) -> String {
        format!("{:x}", self.tokens.hash_one(("nothing lent", ino, i.generation, i.birth, i.origin, i.dropped_last)))
    }

    /// Copies what the disk borrows in the next [`CHUNK`] blocks.
    pub(super) fn copy_inherited(&self, ino: Ino, from: u64) -> Result<(), FsError> {
        let inode = self.inodes.get_or_insert(ino, &self.volume.locks);
        let end = from.saturating_add(CHUNK);
        let find = |tx: &mut Tx<'_>| version::require_disk(tx, ino).and_then(|()| extent::find_inherited(tx, ino, from));
        let inherited = match self.run_reading([ino], find)? {
            Ok(inherited) if inherited.logical < end => inherited,
            _ => return Ok(()),
        };
        let copy = |access: &InodeAccess| {
            let done = if inherited.unwritten() {
                self.io.drop_inherited_zeroes(&inode, access, (inherited.logical, inherited.end()))
            } else {
                self.io.copy_inherited(&inode, access, (inherited.logical, end), Wait::Yes)
            };
            done.map(Some)
        };
        self.volume.until_space(|| self.io.with_ex(&inode, Wait::Yes, copy))?;
        // a program that writes the disk on another host waits for the lock
        inode.handle.finished();
        Ok(())
    }

    /// The disk shares nothing with other versions from now on. `proof` is from [`Self::search_inherited`].
    ///
    /// # Errors
    /// `Stale`: it may have borrowed something since, by a snapshot or a rollback. Or it was removed.
    pub(crate) fn leave_versions(self: &Arc<Self>, ino: Ino, proof: &str) -> Result<(), FsError> {
        // while it is open, no host can roll it back
        let file = self.open_wait(ino, libc::O_RDONLY)?;
        let left = self.change_at_rest(AtRest { disks: &[ino], new: &[], closed: None }, |tx| {
            version::require_disk(tx, ino)?;
            let i = inode::get(tx, ino)?;
            if self.nothing_inherited(ino, &i) != proof {
                return Err(FsError::Stale.into());
            }
            if i.origin == 0 {
                return Ok(());
            }
            let hidden = orphan::create(tx, ino)?;
            version::leave(tx, ino, hidden)
        });
        self.close(file);
        self.finish([ino], left?)
    }

    /// Copies all that the disk borrows, for the tests. Returns the proof for [`Self::leave_versions`].
    #[cfg(test)]
    pub(crate) fn copy_all_inherited(&self, ino: Ino) -> String {
        loop {
            match self.search_inherited(ino).expect("search") {
                Ok(at) => self.copy_inherited(ino, at).expect("copy"),
                Err(proof) => return proof,
            }
        }
    }
}
