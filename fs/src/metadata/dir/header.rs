//! Reads the inode of a directory, for both of its layouts: inline records and the tree.

use crate::error::{FsError, Step};
use crate::metadata::inode;
use crate::metadata::transaction::Tx;
use luna_format::Ino;
use luna_format::inode::{Inode, Layout};

/// Returns the inode of a directory. Fails with ENOTDIR for other inodes.
pub fn directory(tx: &mut Tx<'_>, dir: Ino) -> Step<Inode> {
    let i = inode::get(tx, dir)?;
    match Layout::from_u8(i.layout) {
        Some(Layout::DirInline | Layout::DirTree) => Ok(i),
        _ => Err(FsError::NotDir.into()),
    }
}

pub(super) fn is_tree(i: &Inode) -> bool {
    i.layout == Layout::DirTree as u8
}

pub(super) fn damaged(ino: Ino, what: &'static str) -> FsError {
    FsError::Damaged { ino, what }
}
