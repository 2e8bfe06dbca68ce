//! The hidden file that an import writes: `.NAME.import-RANDOM`, beside the disk that it becomes (`crate::unfinished`).
//!
//! Invariants:
//! - The program that copies inherits its lock.
//! - It gets the name of the disk when its content is on the LUN.

use crate::unfinished::{Unfinished, is_own, take_left};
use crate::{control, mounts};
use anyhow::{Context, Result, ensure};
use rustix::{
    fs::{CWD, FlockOperation, RenameFlags, XattrFlags, flock},
    io::Errno,
};
use std::{
    fs::{File, Permissions},
    io::ErrorKind,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::Path,
    time::{Duration, Instant},
};

/// Time for the last requests of an import that was just killed.
const MAX_EXIT_WAIT: Duration = Duration::from_secs(2);

fn prefix(disk: &Path) -> String {
    format!(".{}.import-", disk.file_name().unwrap_or_default().to_string_lossy())
}

/// Removes what killed imports of this disk have left.
///
/// # Errors
/// Another import of this disk is running, on this host or on another one.
pub(super) fn remove_old(disk: &Path) -> Result<()> {
    let dir = disk.parent().unwrap_or(disk);
    let prefix = prefix(disk);
    for entry in dir.read_dir().with_context(|| format!("cannot list {}", dir.display()))?.flatten() {
        let path = entry.path();
        if !entry.file_name().to_string_lossy().starts_with(&prefix) || is_own(&path) {
            continue;
        }
        // of another user, or it is complete since
        if File::options().write(true).open(&path).is_err() {
            continue;
        }
        let started = Instant::now();
        let mut left = take_left(&path);
        // it may have ended since
        while left.is_none() && path.exists() && started.elapsed() < MAX_EXIT_WAIT {
            std::thread::sleep(MAX_EXIT_WAIT / 50);
            left = take_left(&path);
        }
        ensure!(
            left.is_some() || !path.exists(),
            "another import of {} is running; its temporary file is {}",
            disk.display(),
            path.display()
        );
        match std::fs::remove_file(&path) {
            // the other import has just completed
            Err(e) if e.kind() == ErrorKind::NotFound => {}
            other => other.with_context(|| format!("cannot remove {}", path.display()))?,
        }
    }
    Ok(())
}

/// Fails if a program uses the disk, on any host. The file that it returns keeps programs with image locks away.
///
/// QEMU locks its disks, but Proxmox VE switches that off. So this also asks which hosts have the disk open for writing. That is known for
/// disks from 16 MiB on, and up to two seconds late.
pub(super) fn require_unused(disk: &Path) -> Result<File> {
    // read-only: a handle for writing would count as a user below
    let file = File::open(disk).with_context(|| format!("cannot replace {}", disk.display()))?;
    let is_free = flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok();
    let mount = mounts::above(disk)?.with_context(|| format!("{} is no longer on a Luna mount", disk.display()))?;
    let all = control::disks(&mount.dir)?;
    let ino = file.metadata()?.ino();
    let is_open = all.disks.iter().any(|d| d.inode == ino && d.writers > 0);
    ensure!(is_free && !is_open, "{} is in use; stop the VM that uses it, then try again", disk.display());
    Ok(file)
}

/// Creates an empty file for the disk at `disk`.
pub(super) fn create(disk: &Path) -> Result<Unfinished> {
    let path = disk.with_file_name(format!("{}{:08x}", prefix(disk), fastrand::u32(..)));
    let made = Unfinished::create(path.clone(), 0o666).with_context(|| format!("cannot create {}", path.display()))?;
    made.with_context(|| format!("another import of {} has just started", disk.display()))
}

/// Gives the file its name when all of it is on the LUN. Returns the allocated bytes.
pub(super) fn publish(part: &Unfinished, disk: &Path, replace: bool) -> Result<u64> {
    if replace && let Ok(old) = disk.metadata() {
        std::os::unix::fs::fchown(&part.file, Some(old.uid()), Some(old.gid()))?;
        part.file.set_permissions(Permissions::from_mode(old.mode() & 0o7777))?;
        copy_attributes(disk, &part.file).with_context(|| format!("cannot copy the extended attributes of {}", disk.display()))?;
    }
    part.file.sync_all()?;
    // after this, the file has its hidden name no more, so nothing removes it
    if replace {
        // again, because the copy may have taken hours
        let _locked = if disk.exists() { Some(require_unused(disk)?) } else { None };
        std::fs::rename(part.path(), disk)?;
    } else {
        rustix::fs::renameat_with(CWD, part.path(), CWD, disk, RenameFlags::NOREPLACE)?;
    }
    File::open(disk.parent().unwrap_or(disk))?.sync_all()?;
    Ok(part.file.metadata()?.blocks() * 512)
}

/// Copies the extended attributes: the limits of a disk, its access control list, and whether several machines share it.
fn copy_attributes(old: &Path, new: &File) -> rustix::io::Result<()> {
    let mut names = vec![0; 64 << 10];
    let mut value = vec![0; 64 << 10];
    let len = rustix::fs::listxattr(old, &mut names[..])?;
    for name in names[..len].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let len = match rustix::fs::getxattr(old, name, &mut value[..]) {
            // removed meanwhile
            Err(Errno::NODATA) => continue,
            other => other?,
        };
        rustix::fs::fsetxattr(new, name, &value[..len], XattrFlags::empty())?;
    }
    Ok(())
}
