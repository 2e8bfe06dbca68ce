//! When the old instance of a restarted VM ends, its libvirt gives the images back to root. The new one could then not reopen them.

use crate::marks::Owner;
use crate::volume::{Volume, root_of};
use rustix::fs::{AtFlags, Gid, Mode, OFlags, Uid, chownat, fstat, open};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

fn keep_one(image: &Path, earlier: Option<Owner>) -> rustix::io::Result<Option<Owner>> {
    let file = open(image, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    let now = fstat(&file)?;
    if now.st_uid != 0 {
        return Ok(Some(Owner { inode: now.st_ino, user: now.st_uid, group: now.st_gid }));
    }
    let Some(owner) = earlier.filter(|owner| owner.inode == now.st_ino) else { return Ok(None) };
    chownat(&file, "", Some(Uid::from_raw(owner.user)), Some(Gid::from_raw(owner.group)), AtFlags::EMPTY_PATH).map(|()| earlier)
}

/// Gives each image that belongs to root its earlier owner again, and returns the owners.
pub(crate) fn keep(images: impl Iterator<Item = PathBuf>, earlier: &BTreeMap<PathBuf, Owner>) -> BTreeMap<PathBuf, Owner> {
    let with_owner = |image: PathBuf| {
        let known = earlier.get(&image).copied();
        let kept = Volume::open(&root_of(&image)?).and_then(|volume| volume.require_settled()).and_then(|()| Ok(keep_one(&image, known)?));
        Some((image, kept.unwrap_or(known)?))
    };
    images.filter_map(with_owner).collect()
}
