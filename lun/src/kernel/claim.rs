//! The claim on a LUN, which limits who on this host may access it directly.
//!
//! * A file may be shared by several mounts on this host, but not with `luna serve`, which could not fence them.
//! * A SAN device may be used by only one mount per host. A reservation applies to the whole host, so it would fence two mounts together.
//!
//! The kernel allows one exclusive opener per block device, and device-mapper counts as one. While attached images (`luna attach`) are mapped to
//! the LUN, their devices hold the exclusive open instead of this process. A lock file in `/run/luna` keeps other Luna processes out at all times.
//!
//! Invariant: a process that holds the claim has stopped all devices that an earlier process had attached. Otherwise their writes would get
//! past the fence as soon as this process registers its reservation key.

use super::device;
use luna_sys::mapper::{Number, split_number, stale};
use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const RUN_DIR: &str = "/run/luna";
/// How long to wait for an earlier Luna process to exit, for example after a lazy unmount.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The claim on a file or device. Dropping it releases the claim.
#[derive(Debug)]
pub struct Claim {
    /// The canonical path, because udev may later point a symbolic link at a copy of the LUN.
    path: PathBuf,
    number: u64,
    /// The open LUN. A SAN device is opened with `O_EXCL`, and is closed while device-mapper holds it.
    lun: Mutex<Option<File>>,
    lock: Option<File>,
}

impl Claim {
    /// Claims the file or device at `path` for direct access. Returns `None` if another process holds it.
    ///
    /// # Errors
    /// The device cannot be opened, or the stale devices of an earlier process cannot be stopped.
    pub fn take(path: &Path) -> io::Result<Option<Self>> {
        let begun = Instant::now();
        loop {
            let claim = Self::try_take(path)?;
            if claim.is_some() || !device::is_shared_disk(path) || begun.elapsed() > EXIT_TIMEOUT {
                return Ok(claim);
            }
            std::thread::sleep(EXIT_TIMEOUT / 100);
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
        stale::stop_all_on(split_number(path.metadata()?.rdev())).map_err(io::Error::other)?;
        open_exclusively(path)?.map(|lun| Self::with(path, lun, Some(lock))).transpose()
    }

    /// Copies of the open LUN and of the lock file, for [`Self::with`] in the process that replaces this one.
    ///
    /// # Errors
    /// Device-mapper holds the LUN, or there is no free descriptor.
    pub fn files(&self) -> io::Result<(File, Option<File>)> {
        let lun = self.lun.lock().as_ref().ok_or(io::ErrorKind::ResourceBusy)?.try_clone()?;
        Ok((lun, self.lock.as_ref().map(File::try_clone).transpose()?))
    }

    /// A claim that consists of these open files.
    ///
    /// # Errors
    /// The LUN cannot be examined.
    pub fn with(path: &Path, lun: File, lock: Option<File>) -> io::Result<Self> {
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

    /// Whether the LUN is a SAN device.
    pub fn is_of_san_disk(&self) -> bool {
        self.lock.is_some()
    }

    /// Closes the LUN so that device-mapper can open it exclusively. Until that happens, another process could do so.
    pub fn hand_over(&self) {
        *self.lun.lock() = None;
    }

    /// Reopens the LUN exclusively, unless it is already open. Returns `false` if another process or device-mapper still holds it.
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

fn open_exclusively(path: &Path) -> io::Result<Option<File>> {
    match File::options().read(true).custom_flags(libc::O_EXCL).open(path) {
        Err(e) if e.raw_os_error() == Some(libc::EBUSY) => Ok(None),
        other => other.map(Some),
    }
}

/// Locks other Luna processes on this host out of the device with this number. Returns `None` if one of them holds the lock.
fn lock(number: u64) -> io::Result<Option<File>> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(RUN_DIR)?;
    let (major, minor) = split_number(number);
    let path = Path::new(RUN_DIR).join(format!("lun-{major}-{minor}.lock"));
    let file = File::options().create(true).truncate(false).write(true).open(path)?;
    Ok(rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive).is_ok().then_some(file))
}
