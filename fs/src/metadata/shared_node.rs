//! Lets the linked clones on one host use one cached copy of the tree nodes that they share.
//!
//! A block is cached under the lock of one inode, and is normally valid only for that inode. But a node that a version has inherited is
//! part of the immutable tree of its origin, and the origin cannot be freed without a change to the inode of that version. So the cached
//! node is the current content of its block for every reader, as long as that inode still has the same origin.

use crate::error::Fetch;
use crate::metadata::cache::{CachedBlock, Inheritance, MetadataCache};
use luna_format::inode::Inode;
use luna_format::tree::NodeHeader;
use luna_format::{BlockNo, HEADER_BYTES, Ino, Kind};

/// `None` if the inode is not cached, or has no origin. Uncommitted changes do not count.
fn inheritance_of(meta: &MetadataCache, ino: Ino) -> Option<(Inheritance, u32)> {
    let cached = meta.peek(ino).filter(|cached| cached.kind == Kind::Inode)?;
    let inode = cached.image.view::<Inode>(HEADER_BYTES).filter(|inode| inode.origin != 0)?;
    Some((Inheritance { ino, generation: inode.generation, birth: inode.birth, origin: inode.origin }, inode.own_from))
}

/// Offers `block` to other readers if it is inherited. The committed tree of `ino` must lead to it, and it must be cached under the lock of `ino`.
pub(super) fn offer(meta: &mut MetadataCache, ino: Ino, block: BlockNo) {
    let Some((inheritance, own_from)) = inheritance_of(meta, ino) else { return };
    let birth = meta.peek(block).and_then(|node| node.image.view::<NodeHeader>(HEADER_BYTES)).map(|header| header.birth);
    if birth.is_some_and(|birth| birth < own_from) {
        meta.set_inheritance(block, inheritance);
    }
}

/// Whether a block that is cached under the lock of another inode is certainly current.
fn is_current(meta: &MetadataCache, cached: &CachedBlock) -> bool {
    cached.inheritance.is_some_and(|noted| inheritance_of(meta, noted.ino).is_some_and(|(now, _)| now == noted))
}

impl MetadataCache {
    /// Whether a transaction would have to read this block from the LUN. Under another lock, a cached image may be from an earlier use
    /// of the address.
    pub(crate) fn lacks(&self, fetch: &Fetch) -> bool {
        self.peek(fetch.block).is_none_or(|cached| !self.is_usable(cached, fetch))
    }

    pub(super) fn is_usable(&self, cached: &CachedBlock, fetch: &Fetch) -> bool {
        let is_expected = || cached.kind == fetch.kind && cached.image.header().owner == fetch.owner;
        cached.lock == fetch.lock || cached.dirty.is_some() || is_expected() && is_current(self, cached)
    }
}
