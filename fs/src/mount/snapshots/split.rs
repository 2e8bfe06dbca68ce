//! `luna split`: copies the blocks that an image inherits, while it is in use on any host, and then separates it from its origin.
//!
//! Invariants:
//! - A chunk is read and written under EX and the exclusive I/O lock, like a write of a part of a block. So no write in between is lost.
//! - An image leaves its origin only after a search has found no inherited block, and only if it has inherited nothing since the search
//!   began. After a rollback or a snapshot, it inherits all its blocks again.
//! - Anyone who can write an image can send these requests in any order, and can replay an old proof. Neither may cause damage.

use super::Snapshots;
use super::at_rest::AtRest;
use crate::error::FsError;
use crate::file::pages::InodeAccess;
use crate::metadata::transaction::Tx;
use crate::metadata::{extent, inode, orphan, version};
use crate::volume::Wait;
use luna_format::Ino;
use luna_format::inode::Inode;
use std::hash::BuildHasher;

/// Blocks that are copied in one call (1 MiB). Writes wait meanwhile, even in the kernel, which locks the file while an extended attribute
/// is set.
const BLOCKS_PER_STEP: u64 = 256;

impl Snapshots<'_> {
    /// The first inherited block from `from` on.
    pub(crate) fn next_inherited(&self, ino: Ino, mut from: u64) -> Result<Option<u64>, FsError> {
        while from < u64::MAX {
            match self.fs.run_reading([ino], |tx| extent::find_inherited(tx, ino, from))? {
                Ok(inherited) => return Ok(Some(inherited.logical)),
                Err(next) => from = next,
            }
        }
        Ok(None)
    }

    /// Searches the whole image for an inherited block. Returns the first one, or a proof for [`Self::leave_versions`] that there is none.
    pub(crate) fn search_inherited(&self, ino: Ino) -> Result<Result<u64, String>, FsError> {
        let before = self.fs.run_reading([ino], |tx| inode::get(tx, ino))?;
        Ok(self.next_inherited(ino, 0)?.ok_or_else(|| self.independence_proof(ino, &before)))
    }

    /// Proves that a search has found nothing, if the inode was `i` when it began. Applications cannot forge it.
    ///
    /// Whenever an inode inherits new content, its birth generation increases and its deadlist becomes empty. Older releases lower the
    /// generation in a rollback, so the proof also covers the end of the deadlist.
    fn independence_proof(&self, ino: Ino, i: &Inode) -> String {
        format!("{:x}", self.state.token_key.lock().hash_one(("nothing lent", ino, i.generation, i.birth, i.origin, i.dropped_last)))
    }

    /// Copies the inherited data in the next [`BLOCKS_PER_STEP`] blocks.
    pub(crate) fn copy_inherited(&self, ino: Ino, from: u64) -> Result<(), FsError> {
        let inode = self.fs.inodes.get_or_insert(ino, &self.fs.volume.locks);
        let end = from.saturating_add(BLOCKS_PER_STEP);
        let find = |tx: &mut Tx<'_>| version::require_image(tx, ino).and_then(|()| extent::find_inherited(tx, ino, from));
        let inherited = match self.fs.run_reading([ino], find)? {
            Ok(inherited) if inherited.logical < end => inherited,
            _ => return Ok(()),
        };
        let copy = |access: &InodeAccess| {
            let done = if inherited.unwritten() {
                self.fs.io.drop_inherited_zeroes(&inode, access, (inherited.logical, inherited.end()))
            } else {
                self.fs.io.copy_inherited(&inode, access, (inherited.logical, end), Wait::Yes)
            };
            done.map(Some)
        };
        self.fs.volume.until_space(|| self.fs.io.with_ex(&inode, Wait::Yes, copy))?;
        // A writer on another host may be waiting for the lock.
        inode.handle.finished();
        Ok(())
    }

    /// The image shares nothing with other versions from now on. `proof` is from [`Self::search_inherited`].
    ///
    /// # Errors
    /// `Stale`: a snapshot or a rollback may have made it inherit blocks since, or it was removed.
    pub(crate) fn leave_versions(&self, ino: Ino, proof: &str) -> Result<(), FsError> {
        // While it is open, no host can roll it back.
        let file = self.fs.open_wait(ino, libc::O_RDONLY)?;
        let left = self.change_at_rest(AtRest { images: &[ino], new: &[], closed: None }, |tx| {
            version::require_image(tx, ino)?;
            let i = inode::get(tx, ino)?;
            if self.independence_proof(ino, &i) != proof {
                return Err(FsError::Stale.into());
            }
            if i.origin == 0 {
                return Ok(());
            }
            let hidden = orphan::create(tx, ino)?;
            version::leave(tx, ino, hidden)
        });
        self.fs.close(file);
        self.fs.finish([ino], left?)
    }

    /// Copies all inherited blocks, for the tests. Returns the proof for [`Self::leave_versions`].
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
