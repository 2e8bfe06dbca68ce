//! Creates files, device nodes, pipes, sockets and directories.
//!
//! The inode number is the address of the allocated block. The operation requests the lock of the inode after the
//! allocation. After the restart the allocator chooses the same block again, unless another operation took it. The
//! generation is the first version of the block, so it differs from all earlier files with this number.

use super::attr::{Attr, Cred};
use super::{LINK_MAX, S_IFLNK, S_IFMT, S_IFREG, S_ISGID, S_IXGRP, is_dir, parent_for_change};
use crate::error::{FsError, Step};
use crate::metadata::dir::{self, Target};
use crate::metadata::transaction::{Effect, Tx};
use crate::metadata::{acl, inode, orphan};
use luna_format::Ino;
use luna_format::acl::DEFAULT;
use luna_format::inode::{Inode, Layout};

/// Creates a regular file (even if `mode` has no type), pipe, socket or device node. Fails with EEXIST if the name exists.
pub fn create(tx: &mut Tx<'_>, parent: Ino, name: &[u8], mode: u32, rdev: u32, cred: &Cred) -> Step<Attr> {
    let kind = if mode & S_IFMT == 0 { S_IFREG } else { mode & S_IFMT };
    let rdev = match kind {
        S_IFREG | 0o010_000 | 0o140_000 => 0,
        0o020_000 | 0o060_000 => rdev,
        _ => return Err(FsError::Invalid("file type").into()),
    };
    let mode = kind | (mode & 0o7777);
    create_inode(tx, parent, name, mode, cred, |i| i.rdev = rdev)
}

/// Creates a directory.
pub fn mkdir(tx: &mut Tx<'_>, parent: Ino, name: &[u8], mode: u32, cred: &Cred) -> Step<Attr> {
    let attr = create_inode(tx, parent, name, super::S_IFDIR | (mode & 0o7777), cred, |i| {
        i.nlink = 2;
        i.parent = parent;
        i.layout = Layout::DirInline as u8;
    })?;
    inode::update(tx, parent, |p| p.nlink += 1)?;
    Ok(attr)
}

/// Creates an inode and its name. `init` sets the fields that depend on the file type.
pub(super) fn create_inode(tx: &mut Tx<'_>, parent: Ino, name: &[u8], mode: u32, cred: &Cred, init: impl FnOnce(&mut Inode)) -> Step<Attr> {
    dir::check_name(name)?;
    let p = parent_for_change(tx, parent)?;
    if dir::find(tx, parent, name)?.is_some() {
        return Err(FsError::Exists.into());
    }
    if is_dir(mode) && p.nlink >= LINK_MAX {
        return Err(FsError::TooManyLinks.into());
    }
    let (ino, i) = new_inode(tx, parent, &p, mode, cred, init)?;
    dir::insert(tx, parent, name, &Target { ino, generation: i.generation, kind: (mode >> 12) as u8 })?;
    Ok(Attr::of(ino, &i))
}

/// Creates a regular file without a name, for `O_TMPFILE`. It is an orphan from the start, so a crash cannot leak it. The caller opens it, or
/// else wakes the reaper.
pub fn create_unnamed(tx: &mut Tx<'_>, parent: Ino, mode: u32, cred: &Cred) -> Step<Attr> {
    let p = parent_for_change(tx, parent)?;
    let (ino, i) = new_inode(tx, parent, &p, S_IFREG | (mode & 0o7777), cred, |i| i.nlink = 0)?;
    orphan::list(tx, ino)?;
    Ok(Attr::of(ino, &i))
}

/// Creates an inode with what it inherits from its directory `p`: group, quota and default ACL. A default ACL takes the place of the umask.
fn new_inode(tx: &mut Tx<'_>, parent: Ino, p: &Inode, mode: u32, cred: &Cred, init: impl FnOnce(&mut Inode)) -> Step<(Ino, Inode)> {
    let is_symlink = mode & S_IFMT == S_IFLNK;
    let default_acl = if is_symlink { None } else { acl::get(tx, parent, DEFAULT)? };
    let umask = default_acl.as_ref().map_or(cred.umask, |acl| 0o777 & !acl.permission_bits());
    let is_foreign_program = !is_dir(mode) && mode & S_IXGRP != 0 && p.mode & S_ISGID != 0 && cred.lacks_group(p.gid);
    let mode = if is_foreign_program { mode & !S_ISGID } else { mode };
    let mode = if is_symlink { mode } else { mode & !umask };
    tx.obeys_quotas = true;
    let near = if is_dir(mode) { choose_group(tx, parent) } else { parent };
    let now = tx.now_ns;
    let (ino, _) = inode::create(tx, near, |i| {
        i.mode = mode;
        i.nlink = 1;
        i.uid = cred.uid;
        i.gid = cred.gid;
        i.atime_ns = now;
        i.mtime_ns = now;
        i.layout = Layout::Empty as u8;
        i.quota = p.quota;
        if p.mode & S_ISGID != 0 {
            i.gid = p.gid;
            i.mode |= if is_dir(mode) { S_ISGID } else { 0 };
        }
        init(i);
    })?;
    if let Some(default_acl) = default_acl {
        acl::inherit(tx, ino, default_acl)?;
    }
    tx.effect(Effect::Inode(ino));
    Ok((ino, inode::get(tx, ino)?))
}

/// Chooses where to allocate a new directory: near its parent, or in the next group with enough space if less than an
/// eighth of the parent's group is free.
fn choose_group(tx: &Tx<'_>, parent: Ino) -> Ino {
    let Some(home) = tx.sb.ag_of(parent) else { return parent };
    let roomy = |ag: u64| tx.meta.hints.free(ag).is_none_or(|free| free > tx.sb.ag_region(ag).1 / 8);
    if roomy(home) {
        return parent;
    }
    let next = (1..tx.sb.ag_count.min(64)).map(|n| (home + n) % tx.sb.ag_count).find(|ag| roomy(*ag));
    next.map_or(parent, |ag| tx.sb.ag_region(ag).0)
}
