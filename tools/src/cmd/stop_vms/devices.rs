//! Finds the block devices whose data is on the lost mount. Reads only sysfs, because the ioctls of a loop device query its file.

use luna_client::mounts::{Mount, parse_number};
use luna_lun::loop_device;
use luna_lun::mapper::{Number, UUID_PREFIX, stale};
use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

const SYSFS: &str = "/sys/class/block";

/// The device numbers of the lost mount, of its attached images, of the loop devices on its files, and of everything stacked on these.
#[derive(Debug)]
pub(super) struct Devices(BTreeSet<Number>);

impl Devices {
    /// `mount` is `None` if another file system may have its number by now. `owner` is the one in the UUIDs of the mount's attached images. `table` is this host's mount table.
    pub(super) fn of_mount(mount: Option<Number>, owner: Number, table: &[Mount]) -> Self {
        let mut numbers = BTreeSet::from_iter(mount);
        let mut pending = entries(Path::new(SYSFS));
        pending.retain(|dir| attached_by(dir) == Some(owner) || mount.is_some() && loop_backed_by(dir, table) == mount);
        while let Some(dir) = pending.pop() {
            let number = fs::read_to_string(dir.join("dev")).ok().and_then(|text| parse_number(&text));
            if number.is_some_and(|number| numbers.insert(number)) {
                pending.extend(entries(&dir.join("holders")));
                pending.extend(entries(&dir).into_iter().filter(|below| below.join("partition").exists()));
            }
        }
        Self(numbers)
    }

    pub(super) fn contains(&self, number: Number) -> bool {
        self.0.contains(&number)
    }
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// The owner of a device, if it belongs to an attached image.
fn attached_by(dir: &Path) -> Option<Number> {
    stale::owner(fs::read_to_string(dir.join("dm/uuid")).ok()?.strip_prefix(UUID_PREFIX)?)
}

/// The file system that has the file of a loop device.
fn loop_backed_by(dir: &Path, table: &[Mount]) -> Option<Number> {
    // The path of an attached image is relative to its volume, so it could be mistaken for a path on this host.
    if loop_device::is_ours(dir) {
        return None;
    }
    let path = fs::read(dir.join("loop/backing_file")).ok()?;
    let path = Path::new(OsStr::from_bytes(path.trim_ascii_end()));
    let mount = table.iter().filter(|mount| path.starts_with(&mount.dir)).max_by_key(|mount| mount.dir.as_os_str().len())?;
    parse_number(&mount.device)
}
