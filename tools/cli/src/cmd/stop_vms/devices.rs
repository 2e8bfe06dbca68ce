//! Finds the block devices whose data is on the lost mount. It uses sysfs, because the ioctls of a loop device query its file.

use luna_client::mounts::{Mount, parse_number};
use luna_sys::mapper::{Number, UUID_PREFIX, stale};
use luna_sys::{bare_loop, loop_device};
use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
};

const SYSFS: &str = "/sys/class/block";

/// The device numbers of the lost mount, of its attached images, of the loop devices on its files, and of everything stacked on these.
#[derive(Debug)]
pub(super) struct Devices {
    numbers: BTreeSet<Number>,
    /// If the mount has resumed: its number and that of each lost inode.
    files: BTreeSet<(Number, u64)>,
}

impl Devices {
    /// `mount` is `None` if another file system may have its number by now. `owner` is the one in the UUIDs of the mount's attached images. `table` is this host's mount table.
    pub(super) fn of_mount(mount: Option<Number>, owner: Number, table: &[Mount]) -> Self {
        let is_on_mount = |dir: &Path| mount.is_some() && loop_backed_by(dir, table) == mount;
        Self::stacked_on(BTreeSet::from_iter(mount), |dir| attached_by(dir) == Some(owner) || is_on_mount(dir))
    }

    /// Like [`Self::of_mount`], for a mount that has resumed without these files and without its attached images.
    pub(super) fn of_files(mount: Number, inodes: &BTreeSet<u64>, owner: Number, table: &[Mount]) -> Self {
        // A path that leads nowhere belongs to a deleted file, and those are never resumed.
        let has_lost_file =
            |dir: &Path| backing_file(dir).is_some_and(|path| path.metadata().map_or(true, |file| inodes.contains(&file.ino())));
        let is_lost = |dir: &Path| attached_by(dir) == Some(owner) || loop_backed_by(dir, table) == Some(mount) && has_lost_file(dir);
        Self { files: inodes.iter().map(|ino| (mount, *ino)).collect(), ..Self::stacked_on(BTreeSet::new(), is_lost) }
    }

    /// Only these attached images.
    pub(super) fn of_attachments(numbers: BTreeSet<Number>) -> Self {
        Self { numbers, files: BTreeSet::new() }
    }

    fn stacked_on(mut numbers: BTreeSet<Number>, is_lost: impl Fn(&Path) -> bool) -> Self {
        let mut pending = entries(Path::new(SYSFS));
        pending.retain(|dir| is_lost(dir));
        while let Some(dir) = pending.pop() {
            let number = fs::read_to_string(dir.join("dev")).ok().and_then(|text| parse_number(&text));
            if number.is_some_and(|number| numbers.insert(number)) {
                pending.extend(entries(&dir.join("holders")));
                pending.extend(entries(&dir).into_iter().filter(|below| below.join("partition").exists()));
            }
        }
        Self { numbers, files: BTreeSet::new() }
    }

    pub(super) fn contains(&self, number: Number) -> bool {
        self.numbers.contains(&number)
    }

    pub(super) fn contains_file(&self, device: Number, ino: u64) -> bool {
        self.contains(device) || self.files.contains(&(device, ino))
    }
}

/// The loop devices whose backing files have such a path.
pub(super) fn loop_devices_on(is_wanted: impl Fn(&Path) -> bool) -> Vec<PathBuf> {
    let wanted = entries(Path::new(SYSFS)).into_iter().filter(|dir| backing_file(dir).is_some_and(|file| is_wanted(&file)));
    wanted.filter_map(|dir| Some(Path::new("/dev").join(dir.file_name()?))).collect()
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// The owner of a device, if it belongs to an attached image.
fn attached_by(dir: &Path) -> Option<Number> {
    bare_loop::owner(dir).or_else(|| stale::owner(fs::read_to_string(dir.join("dm/uuid")).ok()?.strip_prefix(UUID_PREFIX)?))
}

/// The file system that has the file of a loop device.
fn loop_backed_by(dir: &Path, table: &[Mount]) -> Option<Number> {
    // The path of an attached image is relative to its volume, so it could be mistaken for a path on this host.
    if loop_device::is_ours(dir) || bare_loop::owner(dir).is_some() {
        return None;
    }
    let path = backing_file(dir)?;
    let mount = table.iter().filter(|mount| path.starts_with(&mount.dir)).max_by_key(|mount| mount.dir.as_os_str().len())?;
    parse_number(&mount.device)
}

fn backing_file(dir: &Path) -> Option<PathBuf> {
    Some(OsStr::from_bytes(fs::read(dir.join("loop/backing_file")).ok()?.trim_ascii_end()).into())
}
