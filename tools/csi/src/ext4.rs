//! The file system of a claim with `volumeMode: Filesystem`.
//!
//! Invariant: only a new, still hidden image is formatted. A node never formats, so it cannot mistake a read error for an empty disk.

use crate::error::coded;
use anyhow::{Context, Result, ensure};
use rustix::io::Errno;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags};
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

/// A smaller file system would get no journal, which snapshots and failover rely on.
pub(crate) const MIN_BYTES: u64 = 8 << 20;
/// The offsets of `s_blocks_count_lo`, `s_blocks_count_hi` and `s_magic` on the device.
const BLOCKS_LOW_OFFSET: u64 = 1028;
const BLOCKS_HIGH_OFFSET: u64 = 1360;
const MAGIC_OFFSET: u64 = 1080;
const MAGIC: u16 = 0xef53;

/// Blocks of 4 KiB work on LUNs with either sector size. The journal of a new image reads as zeroes already.
pub(crate) fn format(image: &Path) -> Result<()> {
    let options = ["-q", "-b", "4096", "-m", "0", "-E", "lazy_journal_init=1"];
    let output = Command::new("mkfs.ext4").env("LC_ALL", "C").args(options).arg(image).output();
    let output = output.with_context(|| coded!(Internal, "cannot run mkfs.ext4"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    // The exit status is the same for all failures.
    if errors.contains("No space left on device") {
        return Err(Errno::NOSPC).context("cannot create the file system");
    }
    ensure!(output.status.success(), coded!(Internal, "mkfs.ext4 failed: {}", errors.trim()));
    Ok(())
}

pub(crate) fn is_in(image: &File) -> Result<bool> {
    let mut magic = [0; 2];
    image.read_exact_at(&mut magic, MAGIC_OFFSET)?;
    Ok(u16::from_le_bytes(magic) == MAGIC)
}

/// Grows a mounted file system to the size of its device. The kernel journals that, so it can be interrupted.
/// resize2fs would choose the first mount point of the device, which may be a read-only one.
pub(crate) fn grow(device: &Path, mount_point: &Path) -> Result<()> {
    let root = File::open(mount_point)?;
    let mut device = File::open(device)?;
    let wanted_blocks = device.seek(SeekFrom::End(0))? / rustix::fs::fstatvfs(&root)?.f_bsize;
    let mut blocks = [0; 8];
    device.read_exact_at(&mut blocks[..4], BLOCKS_LOW_OFFSET)?;
    device.read_exact_at(&mut blocks[4..], BLOCKS_HIGH_OFFSET)?;
    if u64::from_le_bytes(blocks) < wanted_blocks {
        rustix::fs::ext4_ioc_resize_fs(&root, wanted_blocks).context("cannot grow the file system (see the node's kernel log)")?;
    }
    Ok(())
}

/// The options that belong to a mount point rather than to its file system.
fn attribute_of(option: &str) -> Option<MountAttrFlags> {
    Some(match option {
        "ro" => MountAttrFlags::MOUNT_ATTR_RDONLY,
        "nosuid" => MountAttrFlags::MOUNT_ATTR_NOSUID,
        "nodev" => MountAttrFlags::MOUNT_ATTR_NODEV,
        "noexec" => MountAttrFlags::MOUNT_ATTR_NOEXEC,
        "noatime" => MountAttrFlags::MOUNT_ATTR_NOATIME,
        "nodiratime" => MountAttrFlags::MOUNT_ATTR_NODIRATIME,
        "strictatime" => MountAttrFlags::MOUNT_ATTR_STRICTATIME,
        "" | "defaults" | "rw" | "suid" | "dev" | "exec" | "atime" | "diratime" | "relatime" | "_netdev" => MountAttrFlags::empty(),
        _ => return None,
    })
}

/// Splits the `mountOptions` of a storage class at their commas, except inside the quotes of an SELinux context.
pub(crate) fn split_options(flags: &[String]) -> Vec<String> {
    let mut is_quoted = false;
    let is_separator = |character: char| {
        is_quoted ^= character == '"';
        character == ',' && !is_quoted
    };
    flags.join(",").split(is_separator).map(|option| option.replace('"', "")).collect()
}

/// Mounts in one step. `ro` applies only to the mount point, so that readers and writers on a node can share the file system.
pub(crate) fn mount(device: &Path, target: &Path, options: &[String]) -> Result<()> {
    let context = rustix::mount::fsopen("ext4", FsOpenFlags::FSOPEN_CLOEXEC).context("cannot load ext4")?;
    rustix::mount::fsconfig_set_string(&context, "source", device)?;
    for option in options.iter().filter(|option| attribute_of(option).is_none()) {
        let accepted = match option.split_once('=') {
            Some((key, value)) => rustix::mount::fsconfig_set_string(&context, key, value),
            None => rustix::mount::fsconfig_set_flag(&context, option),
        };
        accepted.with_context(|| coded!(InvalidArgument, "ext4 does not accept the mount option '{option}'"))?;
    }
    let created = rustix::mount::fsconfig_create(&context);
    created.with_context(|| coded!(FailedPrecondition, "the image cannot be mounted as ext4 (see the node's kernel log)"))?;
    let attributes = options.iter().filter_map(|option| attribute_of(option)).collect();
    let mount = rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?;
    Ok(rustix::mount::move_mount(&mount, "", rustix::fs::CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}
