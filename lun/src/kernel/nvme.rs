//! Native NVMe multipath, as sysfs shows it.
//!
//! The `device` link of a multipath namespace such as `nvme0n1` points to the subsystem, which links to each controller. Each controller has a
//! hidden disk for its path, such as `nvme0c1n1`, whose `device` is the controller. Paths have no device nodes. Reservations need none, because
//! NVMe registers the host and not the path.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long to wait for the driver to read the size of a namespace.
const RESCAN_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether the device node `disk`, which has the kernel's name, is an NVMe namespace. Sends no command.
pub(crate) fn is_namespace(disk: &Path) -> bool {
    Path::new("/sys/class/block").join(disk.file_name().unwrap_or_default()).join("nsid").exists()
}

/// The sysfs directories of a namespace's paths, given its own sysfs directory. Returns `None` if it is not a native NVMe multipath device.
pub fn paths(disk: &Path) -> Option<Vec<PathBuf>> {
    if !disk.join("device/iopolicy").exists() {
        return None;
    }
    let disk = disk.canonicalize().ok()?;
    let (subsystem, number) = disk.file_name()?.to_str()?.rsplit_once('n')?;
    let path = |controller: std::fs::DirEntry| {
        let name = format!("{subsystem}c{}n{number}", controller.file_name().to_str()?.strip_prefix("nvme")?);
        controller.path().join(name).canonicalize().ok()
    };
    let mut paths: Vec<PathBuf> = disk.join("device").read_dir().ok()?.flatten().filter_map(path).collect();
    paths.sort();
    Some(paths)
}

/// Makes the controllers of an NVMe namespace reread its size. They do so in the background and do not report completion, so this function
/// waits until the size changes, for at most [`RESCAN_TIMEOUT`].
pub(crate) fn rescan(disk: &Path) {
    let size = || std::fs::read(disk.join("size")).ok();
    let before = size();
    let mut is_scanning = false;
    for path in paths(disk).unwrap_or_else(|| vec![disk.to_owned()]) {
        is_scanning |= std::fs::write(path.join("device/rescan_controller"), "1").is_ok();
    }
    let until = Instant::now() + RESCAN_TIMEOUT;
    while is_scanning && size() == before && Instant::now() < until {
        std::thread::sleep(RESCAN_TIMEOUT / 50);
    }
}

/// A timeout of this path's controller in seconds, such as `ctrl_loss_tmo`, or `None` if it is off.
pub fn seconds(path: &Path, setting: &str) -> Option<u64> {
    std::fs::read_to_string(path.join("device").join(setting)).ok()?.trim().parse().ok()
}

/// Whether I/O fails while all these paths are down. It is queued instead if any controller has `fast_io_fail_tmo` off.
pub fn fails_fast(paths: &[PathBuf]) -> bool {
    !paths.is_empty() && paths.iter().all(|path| seconds(path, "fast_io_fail_tmo").is_some())
}
