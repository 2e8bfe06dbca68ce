//! The path at which the kubelet wants a volume: a bind mount of the device node, or the mount point of its file system.
//!
//! Invariant: only an empty file or directory is ever deleted.

use crate::error::{coded, if_exists, require};
use crate::ext4;
use crate::protocol::node::{UNIT_BYTES, UNIT_INODES, Usage};
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::mounts::{self, Mount, parse_number};
use luna_sys::mapper::{Number, property, split_number};
use rustix::fs::{CWD, FileType, Mode};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use std::collections::BTreeSet;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};

pub(super) struct Target {
    path: PathBuf,
}

/// What is mounted on a target.
pub(super) struct Published {
    path: PathBuf,
    device: Number,
    pub(super) has_file_system: bool,
    pub(super) is_read_only: bool,
}

/// The block device whose node this mount binds. Unlike a file system, it does not keep the device open. `nodes` is the file system of `/dev`.
fn bound_device(mount: &Mount, nodes: Number) -> Option<Number> {
    if mount.is_whole() || parse_number(&mount.device) != Some(nodes) {
        return None;
    }
    mount.dir.metadata().ok().filter(|node| node.file_type().is_block_device()).map(|node| split_number(node.rdev()))
}

/// The devices that are mounted or bound anywhere, as targets or otherwise.
pub(super) fn mounted_devices() -> Result<BTreeSet<Number>> {
    let nodes = split_number(Path::new("/dev").metadata()?.dev());
    Ok(mounts::table()?.iter().filter_map(|mount| bound_device(mount, nodes).or_else(|| parse_number(&mount.device))).collect())
}

/// The kernel reuses device numbers, so the target of a device that was removed would lead to this new one.
pub(super) fn unbind_predecessors(device: &Path) -> Result<()> {
    let node = device.metadata()?;
    let is_stale =
        |mount: &Mount| !mount.dir.starts_with("/dev") && bound_device(mount, split_number(node.dev())) == Some(split_number(node.rdev()));
    while let Some(stale) = mounts::table()?.into_iter().find(is_stale) {
        let flags = UnmountFlags::NOFOLLOW | UnmountFlags::DETACH;
        rustix::mount::unmount(&stale.dir, flags).with_context(|| format!("cannot unmount {}", escaped(&stale.dir)))?;
    }
    Ok(())
}

impl Target {
    pub(super) fn parse(text: &str) -> Result<Self> {
        require("target path", text)?;
        let path = PathBuf::from(text);
        let is_valid = path.is_absolute() && !text.contains('\0') && !path.components().any(|part| part == Component::ParentDir);
        ensure!(is_valid, coded!(InvalidArgument, "the target path must be absolute and without '..', unlike '{text}'"));
        ensure!(!path.is_symlink(), coded!(InvalidArgument, "the target path '{text}' is a symbolic link"));
        Ok(Self { path })
    }

    pub(super) fn published(&self) -> Result<Option<Published>> {
        let Some(mount) = mounts::at(&self.path)? else { return Ok(None) };
        let has_file_system = mount.kind == "ext4";
        let device = if has_file_system {
            parse_number(&mount.device)
        } else {
            let metadata = self.path.metadata()?;
            metadata.file_type().is_block_device().then(|| split_number(metadata.rdev()))
        };
        let device = device.with_context(|| coded!(FailedPrecondition, "{} is a mount of another driver", escaped(&self.path)))?;
        Ok(Some(Published { device, has_file_system, is_read_only: mount.has_option("ro"), path: mount.dir }))
    }

    fn check_created(&self, created: rustix::io::Result<()>) -> Result<()> {
        match created {
            Err(Errno::EXIST) => Ok(()),
            _ => {
                created.with_context(|| format!("cannot create {}; check the kubelet directory in the chart's values", escaped(&self.path)))
            }
        }
    }

    /// A read-only mount would not stop writes to a device. For a read-only pod, the container runtime does that.
    pub(super) fn bind(&self, device: &Path) -> Result<()> {
        self.check_created(rustix::fs::mknodat(CWD, &self.path, FileType::RegularFile, Mode::RUSR | Mode::WUSR, 0))?;
        rustix::mount::mount_bind(device, &self.path).with_context(|| format!("cannot bind {} to {}", escaped(device), escaped(&self.path)))
    }

    pub(super) fn mount(&self, device: &Path, options: &[String]) -> Result<()> {
        self.check_created(rustix::fs::mkdir(&self.path, Mode::RWXU))?;
        ext4::mount(device, &self.path, options)
    }

    /// Unmounts and deletes the target, as far as it exists.
    pub(super) fn remove(&self) -> Result<()> {
        let shown = escaped(&self.path);
        while self.published()?.is_some() {
            rustix::mount::unmount(&self.path, UnmountFlags::NOFOLLOW).with_context(|| format!("cannot unmount {shown}"))?;
        }
        let Some(metadata) = if_exists(self.path.symlink_metadata())? else { return Ok(()) };
        let is_empty_file = metadata.is_file() && metadata.len() == 0;
        let removed = if is_empty_file { std::fs::remove_file(&self.path) } else { std::fs::remove_dir(&self.path) };
        removed.with_context(|| format!("cannot delete {shown}"))
    }
}

impl Published {
    pub(super) fn has(&self, device: &Path) -> bool {
        device.metadata().is_ok_and(|metadata| split_number(metadata.rdev()) == self.device)
    }

    /// A reader has no use for more space, so that is left to the next writer.
    pub(super) fn grow_file_system(&self, device: &Path) -> Result<()> {
        if self.has_file_system && !self.is_read_only { ext4::grow(device, &self.path) } else { Ok(()) }
    }

    pub(super) fn usage(&self) -> Result<Vec<Usage>> {
        if !self.has_file_system {
            let sectors = property(self.device, "size").context("cannot read the size of the device")?;
            return Ok(vec![Usage { total: (sectors * 512).cast_signed(), unit: UNIT_BYTES, ..Usage::default() }]);
        }
        let space = rustix::fs::statvfs(&self.path)?;
        let bytes = |blocks: u64| (blocks * space.f_frsize).cast_signed();
        let inodes = space.f_files.cast_signed();
        let free_inodes = space.f_ffree.cast_signed();
        Ok(vec![
            Usage {
                available: bytes(space.f_bavail),
                total: bytes(space.f_blocks),
                used: bytes(space.f_blocks) - bytes(space.f_bfree),
                unit: UNIT_BYTES,
            },
            Usage { available: free_inodes, total: inodes, used: inodes - free_inodes, unit: UNIT_INODES },
        ])
    }
}
