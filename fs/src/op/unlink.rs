//! Removes names of files, and empty directories. An inode without a name becomes an orphan in the same transaction.

use super::lookup::linked_inode;
use super::{S_IFDIR, is_dir, require_removable_entries};
use crate::error::{FsError, Step};
use crate::metadata::change_time::stamp;
use crate::metadata::transaction::{Effect, Tx};
use crate::metadata::{dir, inode, lock_names, orphan, protection, quota, retained};
use luna_dlm::Mode;
use luna_format::Ino;
use luna_format::inode::FLAG_QUOTA;
use luna_format::retained::Cause;

const KIND_DIR: u8 = (S_IFDIR >> 12) as u8;

/// Removes the name of a file.
pub fn unlink(tx: &mut Tx<'_>, parent: Ino, name: &[u8]) -> Step<()> {
    dir::check_name(name)?;
    require_removable_entries(tx, parent)?;
    let Some(t) = dir::find(tx, parent, name)? else { return Err(FsError::NotFound.into()) };
    if t.kind == KIND_DIR {
        return Err(FsError::IsDir.into());
    }
    unlink_file(tx, t.ino, parent, name, Cause::Deleted)?;
    dir::remove(tx, parent, name)?;
    Ok(())
}

/// Removes an empty directory.
pub fn rmdir(tx: &mut Tx<'_>, parent: Ino, name: &[u8]) -> Step<()> {
    if name == b"." {
        return Err(FsError::Invalid("rmdir of .").into());
    }
    if name == b".." {
        return Err(FsError::NotEmpty.into());
    }
    dir::check_name(name)?;
    require_removable_entries(tx, parent)?;
    let Some(t) = dir::find(tx, parent, name)? else { return Err(FsError::NotFound.into()) };
    if t.kind != KIND_DIR {
        return Err(FsError::NotDir.into());
    }
    unlink_dir(tx, t.ino)?;
    dir::remove(tx, parent, name)?;
    inode::update(tx, parent, |p| p.nlink = p.nlink.saturating_sub(1))
}

/// Decrements the link count of a file. The caller removes or replaces the directory entry, `name` in `parent`.
pub(super) fn unlink_file(tx: &mut Tx<'_>, ino: Ino, parent: Ino, name: &[u8], cause: Cause) -> Step<()> {
    tx.need(lock_names::inode(ino), Mode::Ex)?;
    let i = linked_inode(tx, ino)?;
    protection::require_unprotected(&i)?;
    if is_dir(i.mode) || i.nlink == 0 {
        return Err(FsError::Damaged { ino, what: "link count lower than the number of names" }.into());
    }
    let now = tx.now_ns;
    inode::update(tx, ino, |i| {
        i.nlink -= 1;
        stamp(i, now);
    })?;
    if i.nlink == 1 {
        tx.effect(Effect::Inode(ino));
        let is_temporary = luna_format::image::Temporary::of(name).is_some();
        return if retained::is_image(tx, ino, &i) && !is_temporary {
            retained::delete_image(tx, ino, parent, name, cause)
        } else {
            orphan::mark_orphan(tx, ino)
        };
    }
    tx.effect(Effect::Unlinked(ino));
    Ok(())
}

/// Makes an empty directory an orphan. The caller removes the directory entry and updates the link count of the parent.
pub(super) fn unlink_dir(tx: &mut Tx<'_>, ino: Ino) -> Step<()> {
    tx.need(lock_names::inode(ino), Mode::Ex)?;
    let i = linked_inode(tx, ino)?;
    protection::require_unprotected(&i)?;
    if dir::directory(tx, ino)?.entries != 0 {
        return Err(FsError::NotEmpty.into());
    }
    if i.flags & FLAG_QUOTA != 0 {
        quota::end_limits(tx, i.quota)?;
    }
    let now = tx.now_ns;
    inode::update(tx, ino, |i| {
        i.nlink = 0;
        stamp(i, now);
    })?;
    tx.effect(Effect::Inode(ino));
    orphan::mark_orphan(tx, ino)
}
