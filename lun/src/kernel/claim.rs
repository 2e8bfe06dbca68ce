//! The claim of a LUN on this machine: at most one process uses it directly.
//!
//! * A file may be used by several hosts of this machine, but not beside `luna serve`, which could not fence them.
//! * A disk of a SAN may be used by one mount of this machine. A reservation belongs to the machine, so it would fence two mounts together.
//!
//! The kernel gives a block device to one exclusive user. Device-mapper is another one. So while attached disks (`luna attach`) lead to the LUN, their
//! devices claim the LUN instead of this process, and a lock on a file in `/run/luna` excludes other Luna processes all the time.
//!
//! Invariant: a process that has the claim has stopped all devices that an earlier process had attached. Otherwise their writes would pass
//! the fence as soon as this process registers its reservation key.

use super::device;
use super::mapper::{Number, split_number, stale};
use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const RUN_DIR: &str = "/run/luna";
/// Interval between two attempts to stop devices.
const RETRY: Duration = Duration::from_secs(1);
/// Time for an earlier Luna process to end, for example after a lazy unmount.
const ENDING: Duration = Duration::from_secs(2);

/// The claim of a file or device. Lasts until it is dropped.
#[derive(Debug)]
pub struct Claim {
    /// Without symbolic links: udev may let one lead to a copy of the LUN later.
    path: PathBuf,
    number: u64,
    /// The open LUN. For a disk of a SAN it is open exclusively, or not at all while attached disks claim it.
    lun: Mutex<Option<File>>,
    lock: Option<File>,
}

impl Claim {
    /// Claims the file or device at `path` for a host that uses it directly. `None`: another program has it.
    ///
    /// # Errors
    /// The device cannot be opened, or disks that an earlier process had attached cannot be stopped.
    pub fn take(path: &Path) -> io::Result<Option<Self>> {
        let begun = Instant::now();
        loop {
            let claim = Self::try_take(path)?;
            if claim.is_some() || !device::is_shared_disk(path) || begun.elapsed() > ENDING {
                return Ok(claim);
            }
            std::thread::sleep(ENDING / 100);
        }
    }

    fn try_take(path: &Path) -> io::Result<Option<Self>> {
        let path = &path.canonicalize()?;
        if !device::is_shared_disk(path) {
            let file = File::open(path)?;
            let ours = !file.metadata()?.is_file() || rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockShared).is_ok();
            return if ours { Self::with(path, file, None).map(Some) } else { Ok(None) };
        }
        let Some(lock) = lock(path.metadata()?.rdev())? else { return Ok(None) };
        stale::stop_all(split_number(path.metadata()?.rdev())).map_err(io::Error::other)?;
        open_exclusively(path)?.map(|lun| Self::with(path, lun, Some(lock))).transpose()
    }

    pub(crate) fn with(path: &Path, lun: File, lock: Option<File>) -> io::Result<Self> {
        let number = lun.metadata()?.rdev();
        Ok(Self { path: path.to_owned(), number, lun: Mutex::new(Some(lun)), lock })
    }

    /// The file or device node.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Major and minor number of the device.
    pub fn device_number(&self) -> Number {
        split_number(self.number)
    }

    /// Whether it is that of a disk of a SAN.
    pub fn is_of_san_disk(&self) -> bool {
        self.lock.is_some()
    }

    /// Lets device-mapper claim the LUN. Until it has done so, another program could.
    pub fn hand_over(&self) {
        *self.lun.lock() = None;
    }

    /// Claims the LUN again, unless it is claimed already or device-mapper still uses it. `false`: another program uses it.
    ///
    /// # Errors
    /// The device cannot be opened.
    pub fn take_back(&self) -> io::Result<bool> {
        let mut lun = self.lun.lock();
        if lun.is_none() {
            *lun = open_exclusively(&self.path)?;
        }
        Ok(lun.is_some())
    }
}

/// The device number of a disk of a SAN. The guard of a process reads it at the start: the path may be gone later.
pub fn san_disk_number(lun: &Path) -> Option<u64> {
    device::is_shared_disk(lun).then(|| lun.metadata().ok().map(|meta| meta.rdev())).flatten()
}

/// Whether devices that [`stop_left_devices`] would stop are over this LUN, as far as this can be known.
pub fn has_left_devices(number: u64) -> bool {
    stale::has_any(split_number(number))
}

/// Stops the devices over a LUN that a killed process has left, and repeats this until there is none: while all paths are down, it fails.
/// `is_alive`: whether something of that process still exists, and may have the claim. While another process has it, only waits: that one has
/// stopped the old devices, or ends without success.
pub fn stop_left_devices(number: u64, is_alive: impl Fn() -> bool) -> io::Result<()> {
    while has_left_devices(number) {
        let claim = lock(number)?;
        if (claim.is_some() || is_alive()) && stale::stop_all(split_number(number)).is_ok() {
            break;
        }
        drop(claim);
        std::thread::sleep(RETRY);
    }
    Ok(())
}

fn open_exclusively(path: &Path) -> io::Result<Option<File>> {
    match File::options().read(true).custom_flags(libc::O_EXCL).open(path) {
        Err(e) if e.raw_os_error() == Some(libc::EBUSY) => Ok(None),
        other => other.map(Some),
    }
}

/// Excludes the other Luna processes of this machine from the device with this number. `None`: one of them uses it.
fn lock(number: u64) -> io::Result<Option<File>> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(RUN_DIR)?;
    let (major, minor) = split_number(number);
    let path = Path::new(RUN_DIR).join(format!("lun-{major}-{minor}.lock"));
    let file = File::options().create(true).truncate(false).write(true).open(path)?;
    Ok(rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive).is_ok().then_some(file))
}
