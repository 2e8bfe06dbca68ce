//! Stores POSIX ACLs, and keeps them in agreement with the permission bits ([`luna_format::acl`]).
//!
//! The kernel enforces ACLs, but leaves their inheritance and their interplay with chmod(2) to a FUSE file system.

use crate::error::{FsError, Step, Stop};
use crate::metadata::change_time::stamp;
use crate::metadata::transaction::{Effect, Tx};
use crate::metadata::{inode, lock_names, protection, xattr};
use luna_dlm::Mode;
use luna_format::Ino;
use luna_format::acl::{ACCESS, Acl, DEFAULT};
use luna_format::inode::is_dir;

/// Returns the ACL in the attribute `name`, if the inode has one.
pub(crate) fn get(tx: &mut Tx<'_>, ino: Ino, name: &[u8]) -> Step<Option<Acl>> {
    match xattr::get_unchecked(tx, ino, name) {
        Ok(value) => Ok(Some(Acl::decode(&value).ok_or(FsError::Damaged { ino, what: "invalid ACL" })?)),
        Err(Stop::Error(FsError::NoAttribute)) => Ok(None),
        Err(stop) => Err(stop),
    }
}

/// Sets or removes the ACL in the attribute `name`, as setfacl(1) does. A new access ACL also sets the permission bits.
pub fn set(tx: &mut Tx<'_>, ino: Ino, name: &[u8], acl: Option<&Acl>) -> Step<()> {
    tx.need(lock_names::inode(ino), Mode::Ex)?;
    let i = inode::get(tx, ino)?;
    protection::require_unprotected(&i)?;
    if acl.is_some_and(Acl::is_too_long) {
        return Err(FsError::NoSpace.into());
    }
    if name == DEFAULT && acl.is_some() && !is_dir(i.mode) {
        return Err(FsError::Access.into());
    }
    if let Some(acl) = acl.filter(|_| name == ACCESS) {
        let now = tx.now_ns;
        tx.effect(Effect::Inode(ino));
        inode::update(tx, ino, |i| {
            i.mode = i.mode & !0o777 | acl.permission_bits();
            stamp(i, now);
        })?;
    }
    store(tx, ino, name, acl)
}

/// Whether an ACL with this name must be stored, because the permission bits cannot stand for it.
fn needs_storing(name: &[u8], acl: &Acl) -> bool {
    name == DEFAULT || !acl.is_minimal()
}

fn store(tx: &mut Tx<'_>, ino: Ino, name: &[u8], acl: Option<&Acl>) -> Step<()> {
    if let Some(acl) = acl.filter(|acl| needs_storing(name, acl)) {
        return xattr::set_unchecked(tx, ino, name, &acl.encode(), 0);
    }
    match xattr::remove_unchecked(tx, ino, name) {
        Err(Stop::Error(FsError::NoAttribute)) => Ok(()),
        removed => removed,
    }
}

/// Gives `to` the access ACL of `from`, or none if that has none, limited by the permission bits that `to` has now. With `from` equal to `to`,
/// this adapts an ACL to a new mode.
pub(crate) fn copy_within_mode(tx: &mut Tx<'_>, from: Ino, to: Ino) -> Step<()> {
    let mode = inode::get(tx, to)?.mode;
    let acl = get(tx, from, ACCESS)?.map(|acl| acl.with_mode(mode));
    store(tx, to, ACCESS, acl.as_ref())
}

/// Gives a new inode the default ACL of its directory. Its permission bits are already limited by that ACL.
pub(crate) fn inherit(tx: &mut Tx<'_>, ino: Ino, default: Acl) -> Step<()> {
    let mode = inode::get(tx, ino)?.mode;
    if is_dir(mode) {
        store(tx, ino, DEFAULT, Some(&default))?;
    }
    store(tx, ino, ACCESS, Some(&default.with_mode(mode)))
}
