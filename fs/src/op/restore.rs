//! Gives a retained image a name again. It is the same inode, so processes that still have it open keep using it.

use super::parent_for_change;
use crate::error::{FsError, Step};
use crate::metadata::dir::{self, Target};
use crate::metadata::transaction::{Effect, Tx};
use crate::metadata::{inode, quota, retained};
use luna_format::Ino;
use luna_format::inode::FLAG_REAPING;

/// Adds the name `name` in `parent` for a retained image, which is an ordinary file from then on.
///
/// # Errors
/// `Stale`: the image is no longer retained. `Exists`: the name is taken.
pub fn restore(tx: &mut Tx<'_>, ino: Ino, generation: u64, parent: Ino, name: &[u8]) -> Step<()> {
    let directory = parent_for_change(tx, parent)?;
    let image = retained::get(tx, ino, generation)?.filter(|i| i.flags & FLAG_REAPING == 0).ok_or(FsError::Stale)?;
    dir::insert(tx, parent, name, &Target { ino, generation, kind: (image.mode >> 12) as u8 })?;
    retained::unlist(tx, ino, &image)?;
    inode::update(tx, ino, |i| i.nlink = 1)?;
    tx.effect(Effect::Inode(ino));
    quota::follow(tx, ino, directory.quota)
}
