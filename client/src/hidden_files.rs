//! Finds files that a mount hides, and prevents new ones. They are typically images that were created on the root disk while the volume was
//! not mounted.
//!
//! Invariant: the search runs in a detached copy of one mount, which has no submounts, so it never enters a mount that hangs.

use crate::mounts::{self, Mount};
use crate::paste::path;
use rustix::fs::{IFlags, Mode, OFlags, ioctl_getflags, ioctl_setflags, openat};
use rustix::mount::{OpenTreeFlags, open_tree};
use std::collections::VecDeque;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

/// The search gives up after this many directories.
const MAX_DIRECTORIES: usize = 1000;

/// A file that a mount on `dir` would hide. Empty directories do not count, because Proxmox VE and libvirt create them.
pub fn before_mount(dir: &Path) -> Option<PathBuf> {
    first_file(dir, Path::new(""))
}

/// A file that `mount` hides.
pub fn below(mount: &Mount) -> Option<PathBuf> {
    first_file(mount.dir.parent()?, Path::new(mount.dir.file_name()?))
}

/// How to get at the files below a mount on `dir`.
pub fn advice(dir: &Path) -> String {
    let parent = dir.parent().unwrap_or(dir);
    format!(
        "to see them, run 'mount --bind {} DIR' with an empty directory, and move them to the volume or delete them; an immutable \
         directory needs 'chattr -i' first",
        path(parent)
    )
}

/// The flags of chattr(1) on the directory that a mount on `dir` covers. `None` if its file system has none.
pub fn flags_below(dir: &Path) -> Option<IFlags> {
    let tree = without_submounts(dir.parent()?)?;
    ioctl_getflags(openat(tree, dir.file_name()?, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).ok()?).ok()
}

/// Makes the directory that a mount on `dir` covers immutable, and all directories in it. Files stay writable, because a VM may be using one.
pub fn seal_below(dir: &Path) -> std::io::Result<()> {
    let tree = dir.parent().and_then(without_submounts).ok_or(std::io::ErrorKind::Unsupported)?;
    let mut directories = vec![Path::new(&format!("/proc/self/fd/{}", tree.as_raw_fd())).join(dir.file_name().unwrap_or_default())];
    let mut next = 0;
    while next < directories.len().min(MAX_DIRECTORIES) {
        let entries = std::fs::read_dir(&directories[next])?.flatten();
        directories.extend(entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()));
        next += 1;
    }
    // The mount point comes last, because its flag says that the work is done.
    for directory in directories.iter().rev() {
        let opened = rustix::fs::open(directory, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
        ioctl_setflags(&opened, ioctl_getflags(&opened)? | IFlags::IMMUTABLE)?;
    }
    Ok(())
}

fn without_submounts(top: &Path) -> Option<OwnedFd> {
    if mounts::above(top).ok()?.is_some() {
        // That Luna volume may be waiting for its LUN.
        return None;
    }
    open_tree(rustix::fs::CWD, top, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC).ok()
}

/// A file below `top/start` on the mount that `top` leads to.
fn first_file(top: &Path, start: &Path) -> Option<PathBuf> {
    let tree = without_submounts(top)?;
    let root = PathBuf::from(format!("/proc/self/fd/{}", tree.as_raw_fd()));
    let mut pending = VecDeque::from([start.to_owned()]);
    for _ in 0..MAX_DIRECTORIES {
        let dir = pending.pop_front()?;
        for entry in std::fs::read_dir(root.join(&dir)).into_iter().flatten().flatten().take(MAX_DIRECTORIES) {
            let relative = dir.join(entry.file_name());
            if !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                return Some(top.join(relative));
            }
            pending.push_back(relative);
        }
    }
    None
}
