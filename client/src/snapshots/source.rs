//! The file whose content a snapshot, a clone or a rollback takes.

use super::attribute::{make, path_of, read_as};
use crate::escape::escaped;
use crate::failure::one_line;
use crate::images::lost_writes;
use crate::rights::{Rights, gates_above};
use anyhow::{Context, Result, bail, ensure};
use luna_format::attribute::{MakeAction, TOKEN};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, Statx, StatxFlags};
use std::{fs::File, os::fd::OwnedFd, path::Path};

/// The file whose content others get. It is looked up once: if a process on another host writes it, each request for its attributes takes a
/// lock from that process.
pub struct Source<'a> {
    /// As the user has named it.
    pub path: &'a Path,
    node: OwnedFd,
}

impl<'a> Source<'a> {
    /// Pins the file without opening it for I/O. Refuses a directory.
    pub fn open(path: &'a Path) -> Result<Self> {
        let shown = escaped(path);
        let node = look_up(path).with_context(|| format!("cannot read {shown}"))?;
        let is_dir = FileType::from_raw_mode(attributes(&node)?.stx_mode.into()) == FileType::Directory;
        ensure!(!is_dir, "{shown} is a directory; specify the disk images in it");
        Ok(Self { path, node })
    }

    /// Like [`Self::open`], for a name that the user has typed. If it does not exist, the error says how to find the right one.
    pub fn open_typed(path: &'a Path) -> Result<Self> {
        match Self::open(path) {
            Err(error) if error.downcast_ref() == Some(&rustix::io::Errno::NOENT) => {
                bail!("{}; 'luna disks --snapshots' lists the images and their snapshots", one_line(&error))
            }
            opened => opened,
        }
    }

    /// Whether a file with this inode number on the same mount is the source.
    pub fn has_inode(&self, ino: u64) -> bool {
        attributes(&self.node).is_ok_and(|own| own.stx_ino == ino)
    }

    /// Fails if `other` is on another mount. The daemon would not get the command then: other file systems store it as an ordinary attribute,
    /// and report success.
    pub fn require_mount_of(&self, other: &Path) -> Result<()> {
        let device = |node: &OwnedFd| attributes(node).map(|a| (a.stx_dev_major, a.stx_dev_minor));
        let shown = escaped(other);
        let found = look_up(other).and_then(|node| device(&node)).with_context(|| format!("cannot find {shown}"))?;
        ensure!(found == device(&self.node)?, "{shown} is not on the same mount; to copy an image elsewhere, copy a snapshot of it");
        Ok(())
    }

    /// A fresh proof that the caller may read the file. It expires after a minute.
    pub fn token(&self) -> Result<String> {
        Ok(String::from_utf8(read_as(self.path, &path_of(&self.node), TOKEN)?)?)
    }

    /// The rights for its new snapshot or clone `copy`. They are those that the kernel has had since [`Self::token`] has
    /// checked them.
    pub(super) fn rights_for(&self, copy: &File) -> std::io::Result<Rights> {
        let found = attributes(&self.node)?;
        let rights = Rights::of_version(found.stx_uid, found.stx_gid, found.stx_mode.into(), copy)?;
        let real = path_of(&self.node).read_link()?;
        let is_beside = real.parent() == path_of(copy).read_link()?.parent();
        Ok(if is_beside { rights } else { rights.behind(gates_above(&real)) })
    }
}

/// Makes each empty file a snapshot of its image, all at the same instant. `explain` gets the index of the pair for which the daemon has failed.
pub fn snapshot_together(pairs: &[(&Source<'_>, &File)], explain: impl Fn(usize, rustix::io::Errno) -> anyhow::Error) -> Result<()> {
    for (image, _) in pairs {
        lost_writes::require_none(image.path)?;
    }
    let _frozen = super::quiesce::freeze();
    let group = fastrand::u64(..);
    for (index, (image, target)) in pairs.iter().enumerate() {
        let token = &image.token()?;
        let action = match pairs.len() {
            1 => MakeAction::Snapshot(token),
            count => MakeAction::GroupSnapshot { token, group, count: (index + 1 == count).then_some(count) },
        };
        make(target, action).map_err(|errno| explain(index, errno))?;
    }
    Ok(())
}

/// Finds a file without opening it.
pub fn look_up(path: &Path) -> rustix::io::Result<OwnedFd> {
    rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
}

/// Attributes that the kernel already has: this sends no request to the daemon.
fn attributes(node: &OwnedFd) -> rustix::io::Result<Statx> {
    let wanted = StatxFlags::TYPE | StatxFlags::INO | StatxFlags::MODE | StatxFlags::UID | StatxFlags::GID;
    rustix::fs::statx(node, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, wanted)
}
