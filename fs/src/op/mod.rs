//! Operations on names and attributes, one file each. An operation is a function over a transaction ([`Tx`]). It may
//! run several times, and has no effect until it returns `Ok`.
//!
//! Rule: an operation requests its locks before it reads, EX first. So it restarts early, and not after much work.
//!
//! The kernel checks permissions (`default_permissions`). File data and sizes are in `file`.

pub mod attr;
mod create;
mod link;
mod lookup;
mod readdir;
mod rename;
mod restore;
mod setattr;
mod symlink;
mod unlink;

pub use attr::{Attr, Cred, getattr};
pub use create::{create, create_unnamed, mkdir};
pub use link::{link, link_unnamed};
pub use lookup::lookup;
pub use readdir::{COOKIE_DOT, COOKIE_DOT_DOT, DirEntry, readdir};
pub use rename::{RENAME_EXCHANGE, RENAME_NOREPLACE, rename};
pub use restore::restore;
pub use setattr::{SetAttr, When, setattr};
pub use symlink::{TARGET_MAX, readlink, symlink};
pub use unlink::{rmdir, unlink};

pub use luna_format::inode::{S_IFDIR, S_IFLNK, S_IFMT, S_IFREG, S_ISGID, S_ISUID, S_IXGRP, is_dir};

use crate::error::{FsError, Step};
use crate::metadata::transaction::Tx;
use crate::metadata::{dir, lock_names, protection};
use luna_dlm::Mode;
use luna_format::Ino;
use luna_format::inode::Inode;

/// Maximum link count of a file.
pub const LINK_MAX: u32 = 1 << 20;

/// Returns a directory for changing its entries. Needs EX. Fails with ENOENT if the directory was removed, and with EPERM if it is immutable.
fn parent_for_change(tx: &mut Tx<'_>, parent: Ino) -> Step<Inode> {
    tx.need(lock_names::inode(parent), Mode::Ex)?;
    let p = dir::directory(tx, parent)?;
    protection::require_mutable(&p)?;
    if p.nlink == 0 { Err(FsError::NotFound.into()) } else { Ok(p) }
}

/// Checks that entries of a directory may be removed or replaced, which the append-only flag forbids.
fn require_removable_entries(tx: &mut Tx<'_>, parent: Ino) -> Step<()> {
    protection::require_unprotected(&parent_for_change(tx, parent)?)
}

#[cfg(test)]
mod cluster_tests;
#[cfg(test)]
mod tests;
