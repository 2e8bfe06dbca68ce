//! Creates hard links.

use super::attr::Attr;
use super::{LINK_MAX, is_dir, parent_for_change};
use crate::error::{FsError, Step};
use crate::metadata::change_time::stamp;
use crate::metadata::dir::{self, Target};
use crate::metadata::transaction::{Effect, Tx};
use crate::metadata::{inode, lock_names, orphan, protection, quota};
use luna_dlm::Mode;
use luna_format::Ino;
use luna_format::inode::{FLAG_ORPHAN, FLAG_REAPING, FLAG_RETAINED};

/// Adds the name `name` in `parent` for inode `ino`.
pub fn link(tx: &mut Tx<'_>, ino: Ino, parent: Ino, name: &[u8]) -> Step<Attr> {
    dir::check_name(name)?;
    tx.need(lock_names::inode(ino), Mode::Ex)?;
    let i = inode::get(tx, ino)?;
    if is_dir(i.mode) {
        return Err(FsError::Permission.into());
    }
    protection::require_unprotected(&i)?;
    let p = parent_for_change(tx, parent)?;
    if i.nlink == 0 && i.flags & FLAG_ORPHAN != 0 {
        // The last name was removed; the inode exists only because it is open.
        return Err(FsError::NotFound.into());
    }
    if i.quota != p.quota {
        return Err(FsError::OtherQuota.into());
    }
    if i.nlink >= LINK_MAX {
        return Err(FsError::TooManyLinks.into());
    }
    dir::insert(tx, parent, name, &Target { ino, generation: i.generation, kind: (i.mode >> 12) as u8 })?;
    let now = tx.now_ns;
    let i = inode::update(tx, ino, |i| {
        i.nlink += 1;
        stamp(i, now);
        *i
    })?;
    tx.effect(Effect::Inode(ino));
    Ok(Attr::of(ino, &i))
}

/// Like [`link`], for an open file that was created with `O_TMPFILE` and has never had a name.
pub fn link_unnamed(tx: &mut Tx<'_>, ino: Ino, parent: Ino, name: &[u8]) -> Step<Attr> {
    if let Some(i) = orphan::get_orphan(tx, ino)?.filter(|i| i.flags & (FLAG_REAPING | FLAG_RETAINED) == 0) {
        orphan::unlist(tx, ino, &i)?;
        // The directory may have been given a quota since the file was created in it.
        let directory = parent_for_change(tx, parent)?;
        quota::follow(tx, ino, directory.quota)?;
    }
    link(tx, ino, parent, name)
}
