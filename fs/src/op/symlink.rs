//! Symbolic links. The target is stored in the body of the inode.

use super::attr::{Attr, Cred};
use super::create::create_inode;
use super::{S_IFLNK, S_IFMT};
use crate::error::{FsError, Step};
use crate::metadata::inode;
use crate::metadata::transaction::Tx;
use luna_format::Ino;
use luna_format::inode::{BODY_BYTES, Layout};

/// Maximum length of a target in bytes. Longer ones fail with ENAMETOOLONG, although Linux allows 4,095 bytes.
pub const TARGET_MAX: usize = BODY_BYTES;

/// Creates a symbolic link.
pub fn symlink(tx: &mut Tx<'_>, parent: Ino, name: &[u8], target: &[u8], cred: &Cred) -> Step<Attr> {
    if target.len() > TARGET_MAX {
        return Err(FsError::NameTooLong.into());
    }
    if target.is_empty() {
        return Err(FsError::NotFound.into());
    }
    if target.contains(&0) {
        return Err(FsError::Invalid("NUL in the target of a symbolic link").into());
    }
    let attr = create_inode(tx, parent, name, S_IFLNK | 0o777, cred, |i| {
        i.layout = Layout::Inline as u8;
        i.inline_len = target.len() as u32;
        i.size = target.len() as u64;
    })?;
    inode::body_mut(tx, attr.ino)?[..target.len()].copy_from_slice(target);
    Ok(attr)
}

/// Returns the target of a symbolic link.
pub fn readlink(tx: &mut Tx<'_>, ino: Ino) -> Step<Vec<u8>> {
    let i = inode::get(tx, ino)?;
    if i.mode & S_IFMT != S_IFLNK || i.layout != Layout::Inline as u8 {
        return Err(FsError::Invalid("not a symbolic link").into());
    }
    Ok(inode::body(tx, ino)?[..i.inline_len as usize].to_vec())
}
