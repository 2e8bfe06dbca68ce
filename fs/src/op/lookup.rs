//! Looks up a name in a directory.

use super::attr::{Attr, getattr};
use super::is_dir;
use crate::error::{FsError, Step, Stop};
use crate::metadata::transaction::Tx;
use crate::metadata::{dir, inode, lock_names, retained};
use luna_dlm::Mode;
use luna_format::Ino;
use luna_format::dir::NAME_MAX;
use luna_format::inode::FLAG_SNAPSHOT;

/// Returns the attributes of the inode that the name refers to. Accepts `.` and `..`.
pub fn lookup(tx: &mut Tx<'_>, parent: Ino, name: &[u8]) -> Step<Attr> {
    match name {
        b"." => {
            dir::directory(tx, parent)?;
            getattr(tx, parent)
        }
        b".." => {
            let above = dir::directory(tx, parent)?.parent;
            getattr(tx, above)
        }
        _ if name.len() > NAME_MAX => Err(FsError::NameTooLong.into()),
        _ => {
            let Some(t) = dir::find(tx, parent, name)? else { return Err(FsError::NotFound.into()) };
            // Request only CR for a file, so that a host that writes it keeps its lock. For a directory, PR is better:
            // it is searched next.
            if !is_dir(u32::from(t.kind) << 12) && !tx.has(&lock_names::inode(t.ino), Mode::Cr) {
                return Err(Stop::Lock(lock_names::inode(t.ino), Mode::Cr));
            }
            let i = linked_inode(tx, t.ino)?;
            if i.generation != t.generation {
                return Err(FsError::Damaged { ino: t.ino, what: "a name refers to an earlier file with this inode number" }.into());
            }
            if is_dir(i.mode)
                || i.size >= retained::MIN_DISK_BYTES
                || retained::is_image(tx, t.ino, &i)
                || i.flags & FLAG_SNAPSHOT != 0
                || tx.meta.name_hints.is_queue(parent, name)
            {
                tx.meta.name_hints.insert(t.ino, parent, name);
            }
            Ok(Attr::of(t.ino, &i))
        }
    }
}

/// Returns the inode that a directory entry refers to. If it was freed, the directory is damaged.
pub(super) fn linked_inode(tx: &mut Tx<'_>, ino: Ino) -> Step<luna_format::inode::Inode> {
    match inode::get(tx, ino) {
        Err(Stop::Error(FsError::Stale)) => Err(FsError::Damaged { ino, what: "a name refers to a freed inode" }.into()),
        other => other,
    }
}
