//! The temporary file that an import writes: `.NAME.import-RANDOM`, in the directory of the final image (`luna_client::temporary`).
//!
//! Invariants:
//! - The child process that copies the data inherits the file's lock.
//! - The file is renamed to its final name only after its data is durable.

use anyhow::{Context, Result, ensure};
use luna_client::file_flags::require_unprotected;
use luna_client::images::lost_writes;
use luna_client::rights::{self, PRIVATE_MODE, Rights};
use luna_client::snapshots::source::look_up;
use luna_client::snapshots::users;
use luna_client::temporary::{Unfinished, is_own, take_left};
use luna_client::{daemon, mounts};
use luna_format::{
    acl,
    attribute::{IMPORT_SOURCE, LOST_WRITES},
};
use rustix::{
    fs::{CWD, FlockOperation, RenameFlags, XattrFlags, flock},
    io::Errno,
};
use siphasher::sip::SipHasher13;
use std::{
    ffi::OsStr,
    fs::File,
    io::ErrorKind,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::Path,
    time::{Duration, Instant},
};

/// How long to wait for the in-flight I/O of an import that has just been killed.
const MAX_EXIT_WAIT: Duration = Duration::from_secs(2);

/// The longest image name that leaves room for the rest of a temporary name within `NAME_MAX`.
const MAX_NAME_BYTES: usize = 255 - "..import-00000000".len();

fn prefix(disk: &Path) -> Vec<u8> {
    let name = disk.file_name().unwrap_or_default().as_bytes();
    if name.len() <= MAX_NAME_BYTES {
        return [b".", name, b".import-"].concat();
    }
    let hash = format!("{:016x}", SipHasher13::new().hash(name));
    [b".", &name[..MAX_NAME_BYTES - hash.len()], hash.as_bytes(), b".import-"].concat()
}

/// Removes the temporary files that killed imports of this image have left behind.
///
/// # Errors
/// Another import of the image is running on any host.
pub(super) fn remove_old(disk: &Path) -> Result<()> {
    let dir = disk.parent().unwrap_or(disk);
    let prefix = prefix(disk);
    for entry in dir.read_dir().with_context(|| format!("cannot list {}", dir.display()))?.flatten() {
        let path = entry.path();
        if !entry.file_name().as_bytes().starts_with(&prefix) || is_own(&path) {
            continue;
        }
        // The file belongs to another user, or its import has completed in the meantime.
        if File::options().write(true).open(&path).is_err() {
            continue;
        }
        let started = Instant::now();
        let mut left = take_left(&path);
        // The other import may be exiting.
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

/// Fails if the image is in use on any host. The returned file holds a lock that keeps out processes that use image locking.
///
/// QEMU locks its images, but Proxmox VE disables that, so this also asks the daemon which hosts have the image open for writing. The
/// daemon tracks images of 16 MiB or more, with a delay of up to two seconds.
pub(super) fn require_unused(disk: &Path) -> Result<File> {
    lock_if_unused(disk)?.with_context(|| {
        format!("{} is in use, or a host that may use it does not answer; stop the VM that uses it, then try again", disk.display())
    })
}

/// Like [`require_unused`], but returns `None` for an image that is in use.
pub(super) fn lock_if_unused(disk: &Path) -> Result<Option<File>> {
    require_unprotected(disk)?;
    // Idle attachments do not count. The reports below may still list those that this removes.
    let users = users::find(disk, true).with_context(|| format!("cannot replace {}", disk.display()))?;
    // The report of a host that does not answer may be older than its VM.
    if !users.unknown_hosts.is_empty() {
        return Ok(None);
    }
    let is_closed = !users.is_open_here && !users.is_open_elsewhere;
    // Open read-only, or this handle would count as a writer below.
    let file = match File::open(disk) {
        // An image with lost writes cannot be opened, and a new import is its remedy.
        Err(_) if is_closed && lost_writes::is_marked(disk) => return Ok(Some(File::from(look_up(disk)?))),
        opened => opened.with_context(|| format!("cannot replace {}", disk.display()))?,
    };
    let is_free = flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok();
    let mount = mounts::above(disk)?.with_context(|| format!("{} is no longer on a Luna mount", disk.display()))?;
    let all = daemon::disks(&mount.dir)?;
    let ino = file.metadata()?.ino();
    let is_open = !is_closed && all.disks.iter().any(|d| d.inode == ino && d.writers > 0);
    Ok((is_free && !is_open).then_some(file))
}

/// Creates an empty and private temporary file for the image `disk`.
pub(super) fn create(disk: &Path) -> Result<Unfinished> {
    let path = disk.with_file_name(OsStr::from_bytes(&[prefix(disk), format!("{:08x}", fastrand::u32(..)).into_bytes()].concat()));
    let made = Unfinished::create(path.clone(), PRIVATE_MODE).with_context(|| format!("cannot create {}", path.display()))?;
    let part = made.with_context(|| format!("another import of {} has just started", disk.display()))?;
    rights::remove_acl(&path).with_context(|| format!("cannot create {}", path.display()))?;
    Ok(part)
}

/// Syncs the temporary file and renames it to `disk`. Returns the allocated bytes.
///
/// A new image stays private. One that replaces another gets its rights, but admits nobody who could not read all `sources`.
pub(super) fn publish(part: &Unfinished, disk: &Path, replace: bool, sources: &[Rights]) -> Result<u64> {
    if replace && disk.exists() {
        copy_attributes(disk, &part.file).with_context(|| format!("cannot copy the extended attributes of {}", disk.display()))?;
        Rights::of(disk)?.for_content_of(sources, disk).give_to(&part.file)?;
    }
    part.file.sync_all()?;
    // After the rename, the temporary name is gone, so dropping `part` removes nothing.
    if replace {
        // Check again, because the copy may have taken hours.
        let _locked = if disk.exists() { Some(require_unused(disk)?) } else { None };
        std::fs::rename(part.path(), disk)?;
    } else {
        rustix::fs::renameat_with(CWD, part.path(), CWD, disk, RenameFlags::NOREPLACE)?;
    }
    File::open(disk.parent().unwrap_or(disk))?.sync_all()?;
    Ok(part.file.metadata()?.blocks() * 512)
}

/// Copies the extended attributes, which hold the image's QoS limits, and whether VMs share it. The recorded source and the mark
/// of lost writes describe the old data, so they are not copied.
fn copy_attributes(old: &Path, new: &File) -> rustix::io::Result<()> {
    let skipped = [IMPORT_SOURCE.as_bytes(), LOST_WRITES.as_bytes(), acl::ACCESS];
    let mut names = vec![0; 64 << 10];
    let mut value = vec![0; 64 << 10];
    let len = rustix::fs::listxattr(old, &mut names[..])?;
    for name in names[..len].split(|byte| *byte == 0).filter(|name| !name.is_empty() && !skipped.contains(name)) {
        let len = match rustix::fs::getxattr(old, name, &mut value[..]) {
            // The attribute was removed after it was listed.
            Err(Errno::NODATA) => continue,
            other => other?,
        };
        rustix::fs::fsetxattr(new, name, &value[..len], XattrFlags::empty())?;
    }
    Ok(())
}
