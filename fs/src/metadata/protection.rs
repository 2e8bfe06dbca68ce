//! The immutable and append-only flags of chattr(1).
//!
//! The kernel enforces these flags only for local file systems, so every operation checks them here, in the transaction that makes the change.
//! As on XFS, a descriptor that was open for writing before a flag was set can still write.

use crate::error::{FsError, Step};
use crate::metadata::change_time::stamp;
use crate::metadata::inode;
use crate::metadata::transaction::{Effect, Tx};
use luna_format::Ino;
use luna_format::inode::{FLAG_IMMUTABLE, Inode, PROTECTION_FLAGS};

/// Fails with EPERM if the inode is immutable. This guards what an append-only inode allows.
pub(crate) fn require_mutable(i: &Inode) -> Step<()> {
    if i.flags & FLAG_IMMUTABLE == 0 { Ok(()) } else { Err(FsError::Permission.into()) }
}

/// Fails with EPERM if the inode is immutable or append-only.
pub(crate) fn require_unprotected(i: &Inode) -> Step<()> {
    if i.flags & PROTECTION_FLAGS == 0 { Ok(()) } else { Err(FsError::Permission.into()) }
}

/// Replaces both flags of an inode.
pub(crate) fn set(tx: &mut Tx<'_>, ino: Ino, flags: u32) -> Step<()> {
    let now = tx.now_ns;
    tx.effect(Effect::Inode(ino));
    inode::update(tx, ino, |i| {
        i.flags = i.flags & !PROTECTION_FLAGS | flags;
        stamp(i, now);
    })
}
