//! Reads the leaves of the extent tree that allocating writes will change. The extent cache maps far more data than the metadata cache has leaves
//! for, so on a host with many old images, most first writes lack theirs.
//!
//! Once a write has missed a leaf, the following writes of that file request theirs together with their data, so both take one round trip.
//!
//! Invariants:
//! - A batch reads the leaves that it lacks together, not one after the other.
//! - This only fills the cache, while the write holds the inode lock. An error surfaces when the transaction needs the leaf.

use super::pending::AllocatingWrite;
use super::request::WriteRequest;
use crate::error::{Fetch, Stop};
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::metadata::extent;
use crate::metadata::transaction::Tx;
use crate::volume::Wait;
use luna_format::{BLOCK_BYTES, BLOCK_U64, Block, Ino, Kind};
use luna_lun::WriteDone;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// After this many writes in a row have found their leaf cached, the writes of the file stop looking for it in advance.
const MAX_HITS_IN_A_ROW: u32 = 1024;

impl FileIo {
    /// If the transaction of a batch has stopped for a node of the extent tree, lets the driver read the missing leaves of all its writes with it.
    pub(super) fn expect_leaves<'a>(
        &self,
        tx: &mut Tx<'_>,
        inode: &OpenInode,
        (stop, wait): (&Stop, Wait),
        requests: impl Iterator<Item = &'a WriteRequest>,
    ) {
        if wait == Wait::Yes && matches!(stop, Stop::Block(fetch) if fetch.kind == Kind::ExtentNode) {
            tx.ahead = extent::missing_leaves(tx, inode.ino, requests.map(|request| request.offset / BLOCK_U64));
            self.note_leaf_misses(inode, tx.ahead.len() as u64);
        }
    }

    /// The leaf that `write` should request together with its data. Never blocks.
    pub(super) fn leaf_to_request(&self, inode: &OpenInode, write: &AllocatingWrite) -> Option<Fetch> {
        let lookups_left = &inode.allocating_writes.leaf_lookups_left;
        lookups_left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).ok()?;
        let block = write.request.offset / BLOCK_U64;
        let lookup = |tx: &mut Tx<'_>| Ok(extent::missing_leaves(tx, inode.ino, std::iter::once(block)).pop());
        let (leaf, _) = self.transact(inode, write.access(), Wait::Never, lookup).ok()??;
        leaf.inspect(|_| self.note_leaf_misses(inode, 1))
    }

    /// Reads a leaf into the cache without waiting for it. `done` never gets an error.
    pub(super) fn submit_leaf_read(&self, ino: Ino, leaf: Fetch, done: WriteDone) {
        let volume = Arc::clone(&self.volume);
        let begun = volume.meta.lock().fetch_begin();
        let store = move |read: luna_lun::Result<&[u8]>| {
            volume.store_if_valid(begun, &leaf, read.ok().and_then(Block::from_slice).as_ref());
            done(Ok(()));
        };
        self.queue.read(ino, leaf.block * BLOCK_U64, BLOCK_BYTES as u32, Box::new(store));
    }

    fn note_leaf_misses(&self, inode: &OpenInode, count: u64) {
        self.counters.leaf_misses.fetch_add(count, Ordering::Relaxed);
        inode.allocating_writes.leaf_lookups_left.store(MAX_HITS_IN_A_ROW, Ordering::Relaxed);
    }
}
