//! Gives a deleted image a name again. It is the same inode, so processes that still have it open keep using it.
//!
//! Invariant: an image returns whole or not at all. The reaper frees no block before it has set `FLAG_REAPING`, which needs the inode's lock
//! in EX, and no host may have the file open. One transaction under the same lock finds that flag clear, adds the name and removes the
//! orphan entry. So whichever of the two comes second does nothing, and a crash leaves either a named file or a listed orphan.

use super::parent_for_change;
use crate::error::{FsError, Step};
use crate::metadata::dir::{self, Target};
use crate::metadata::transaction::{Effect, Tx};
use crate::metadata::{inode, orphan, quota, retained};
use luna_format::Ino;

/// Adds the name `name` in `parent` for a deleted image, which is an ordinary file from then on.
///
/// # Errors
/// `Stale`: the image has a name, or is being freed. `Exists`: the name is taken.
pub fn restore(tx: &mut Tx<'_>, ino: Ino, generation: u64, parent: Ino, name: &[u8]) -> Step<()> {
    let directory = parent_for_change(tx, parent)?;
    let image = orphan::get_orphan(tx, ino)?.filter(|i| i.generation == generation && retained::is_restorable(i)).ok_or(FsError::Stale)?;
    dir::insert(tx, parent, name, &Target { ino, generation, kind: (image.mode >> 12) as u8 })?;
    retained::unlist(tx, ino, &image)?;
    inode::update(tx, ino, |i| i.nlink = 1)?;
    tx.effect(Effect::Inode(ino));
    quota::follow(tx, ino, directory.quota)
}
