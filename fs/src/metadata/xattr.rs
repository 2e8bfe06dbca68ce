//! Extended attributes. All attributes of an inode are in one block, under the lock of the inode.
//!
//! The names must start with `user.`, `trusted.` or `security.`; the kernel checks who may access them. An inode
//! without attributes has no such block. POSIX ACLs are attributes too, but only `acl` changes them.

use crate::error::{Fetch, FsError, Step, Stop};
use crate::metadata::change_time::stamp;
use crate::metadata::transaction::{Effect, Tx};
use crate::metadata::{alloc, inode, lock_names, protection};
use luna_dlm::Mode;
use luna_format::acl::is_acl_name;
use luna_format::inode::Inode;
use luna_format::xattr::{RECORDS_AT, RECORDS_BYTES, USED_AT, entries, push, record_bytes};
use luna_format::{Ino, Kind};

/// Maximum length of a name in bytes.
pub const NAME_MAX: usize = 255;
/// `setxattr` flag: fail with EEXIST if the attribute exists.
pub const CREATE: u32 = 1;
/// `setxattr` flag: fail with ENODATA if the attribute does not exist.
pub const REPLACE: u32 = 2;

fn fetch(ino: Ino, block: u64) -> Fetch {
    Fetch { block, kind: Kind::Xattr, owner: ino, lock: lock_names::inode(ino) }
}

fn check_name(name: &[u8]) -> Step<()> {
    if name.is_empty() || name.contains(&0) {
        return Err(FsError::Invalid("attribute name").into());
    }
    if name.len() > NAME_MAX {
        return Err(FsError::Range.into());
    }
    let spaces: [&[u8]; 3] = [b"user.", b"trusted.", b"security."];
    if spaces.iter().any(|s| name.starts_with(s) && name.len() > s.len()) {
        return Ok(());
    }
    Err(FsError::NotSupported("attribute name space").into())
}

/// Checks that an application may set or remove an attribute.
fn check_change(tx: &mut Tx<'_>, ino: Ino, name: &[u8]) -> Step<()> {
    check_name(name)?;
    tx.need(lock_names::inode(ino), Mode::Ex)?;
    protection::require_unprotected(&inode::get(tx, ino)?)
}

/// The attribute records of an inode; empty if it has no attribute block.
fn records<'t>(tx: &'t mut Tx<'_>, ino: Ino, i: &Inode) -> Step<&'t [u8]> {
    if i.xattr_block == 0 {
        return Ok(&[]);
    }
    let b = tx.read(fetch(ino, i.xattr_block))?;
    let used = b.view::<u64>(USED_AT).copied().unwrap_or(0);
    if used == 0 || used > RECORDS_BYTES as u64 {
        return Err(FsError::Damaged { ino, what: "extended attributes: bytes in use" }.into());
    }
    Ok(&b.0[RECORDS_AT..RECORDS_AT + used as usize])
}

/// Returns the value of an attribute.
pub fn get(tx: &mut Tx<'_>, ino: Ino, name: &[u8]) -> Step<Vec<u8>> {
    if !is_acl_name(name) {
        check_name(name)?;
    }
    get_unchecked(tx, ino, name)
}

/// Like [`get`], even for a name that applications may not use.
pub(crate) fn get_unchecked(tx: &mut Tx<'_>, ino: Ino, name: &[u8]) -> Step<Vec<u8>> {
    let i = inode::get(tx, ino)?;
    let bytes = records(tx, ino, &i)?;
    let found = entries(i.xattr_block, bytes)?.into_iter().find(|(n, _)| *n == name);
    found.map(|(_, v)| v.to_vec()).ok_or_else(|| FsError::NoAttribute.into())
}

/// Returns all names, each followed by a NUL byte.
pub fn list(tx: &mut Tx<'_>, ino: Ino) -> Step<Vec<u8>> {
    let i = inode::get(tx, ino)?;
    let bytes = records(tx, ino, &i)?;
    let mut out = Vec::new();
    for (name, _) in entries(i.xattr_block, bytes)?.into_iter().filter(|(name, _)| *name != luna_format::retained::NOTE) {
        out.extend_from_slice(name);
        out.push(0);
    }
    Ok(out)
}

/// Sets an attribute. Fails with ENOSPC if the attributes of the inode no longer fit into one block.
pub fn set(tx: &mut Tx<'_>, ino: Ino, name: &[u8], value: &[u8], flags: u32) -> Step<()> {
    check_change(tx, ino, name)?;
    set_unchecked(tx, ino, name, value, flags)
}

/// Like [`set`], even for a name that applications may not use.
pub(crate) fn set_unchecked(tx: &mut Tx<'_>, ino: Ino, name: &[u8], value: &[u8], flags: u32) -> Step<()> {
    if flags & !(CREATE | REPLACE) != 0 {
        return Err(FsError::Invalid("setxattr flags").into());
    }
    tx.need(lock_names::inode(ino), Mode::Ex)?;
    let i = inode::get(tx, ino)?;
    let (mut out, exists) = copy_without(tx, ino, &i, name)?;
    if exists && flags & CREATE != 0 {
        return Err(FsError::Exists.into());
    }
    if !exists && flags & REPLACE != 0 {
        return Err(FsError::NoAttribute.into());
    }
    if out.len() + record_bytes(name.len(), value.len()) > RECORDS_BYTES {
        return Err(FsError::NoSpace.into());
    }
    push(&mut out, name, value);
    store(tx, ino, &i, &out)
}

/// Removes an attribute. The block is freed with the last attribute.
pub fn remove(tx: &mut Tx<'_>, ino: Ino, name: &[u8]) -> Step<()> {
    check_change(tx, ino, name)?;
    remove_unchecked(tx, ino, name)
}

/// Like [`remove`], even for a name that applications may not use.
pub(crate) fn remove_unchecked(tx: &mut Tx<'_>, ino: Ino, name: &[u8]) -> Step<()> {
    tx.need(lock_names::inode(ino), Mode::Ex)?;
    let i = inode::get(tx, ino)?;
    let (out, exists) = copy_without(tx, ino, &i, name)?;
    if !exists {
        return Err(FsError::NoAttribute.into());
    }
    store(tx, ino, &i, &out)
}

/// Like [`remove_unchecked`], but does nothing if the inode has no such attribute.
pub(crate) fn remove_if_present(tx: &mut Tx<'_>, ino: Ino, name: &[u8]) -> Step<()> {
    match remove_unchecked(tx, ino, name) {
        Err(Stop::Error(FsError::NoAttribute)) => Ok(()),
        removed => removed,
    }
}

/// Gives inode `to` the attributes of inode `from`, instead of its own.
pub(crate) fn copy_all(tx: &mut Tx<'_>, from: Ino, to: Ino) -> Step<()> {
    let source = inode::get(tx, from)?;
    let all = records(tx, from, &source)?.to_vec();
    let target = inode::get(tx, to)?;
    store(tx, to, &target, &all)
}

fn copy_without(tx: &mut Tx<'_>, ino: Ino, i: &Inode, name: &[u8]) -> Step<(Vec<u8>, bool)> {
    let bytes = records(tx, ino, i)?;
    let mut out = Vec::with_capacity(RECORDS_BYTES);
    let mut exists = false;
    for (n, v) in entries(i.xattr_block, bytes)? {
        if n == name {
            exists = true;
        } else {
            push(&mut out, n, v);
        }
    }
    Ok((out, exists))
}

fn store(tx: &mut Tx<'_>, ino: Ino, i: &Inode, records: &[u8]) -> Step<()> {
    let now = tx.now_ns;
    tx.effect(Effect::Inode(ino));
    if records.is_empty() {
        free(tx, ino, i)?;
        return inode::update(tx, ino, |i| stamp(i, now)).map(|_| ());
    }
    let (block, b) = if i.xattr_block == 0 {
        let (block, floor) = alloc::meta_block(tx, ino)?;
        (block, tx.create(fetch(ino, block), floor)?)
    } else {
        (i.xattr_block, tx.change(fetch(ino, i.xattr_block))?)
    };
    b.0[USED_AT..RECORDS_AT].copy_from_slice(&(records.len() as u64).to_le_bytes());
    b.0[RECORDS_AT..RECORDS_AT + records.len()].copy_from_slice(records);
    b.0[RECORDS_AT + records.len()..].fill(0);
    inode::count_blocks(tx, ino, i64::from(i.xattr_block == 0))?;
    inode::update(tx, ino, |i| {
        i.xattr_block = block;
        stamp(i, now);
    })
}

/// Frees the attribute block of an inode, if it has one.
pub(crate) fn free(tx: &mut Tx<'_>, ino: Ino, i: &Inode) -> Step<()> {
    if i.xattr_block == 0 {
        return Ok(());
    }
    // Read the block first: the cache may contain an image from an earlier use of the address, with an older version.
    tx.read(fetch(ino, i.xattr_block))?;
    alloc::free_meta(tx, i.xattr_block)?;
    inode::count_blocks(tx, ino, -1)?;
    inode::update(tx, ino, |i| i.xattr_block = 0)
}
