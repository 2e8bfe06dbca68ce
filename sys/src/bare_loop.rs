//! A *bare* loop device: one that is itself the device of an attached image, because the kernel has no device-mapper.
//!
//! Like a device-mapper device, it exists until it is removed, has its name in `/dev/mapper`, and names the daemon that owns it (see
//! [`stale`](super::mapper::stale)). The owner is encoded in `lo_sizelimit`, because sysfs shows that without a request to the file system.
//!
//! Invariant: the kernel reuses the numbers of loop devices, so each change first checks, with the device open, that it is still the same one.
//!
//! The changes can wait for the device's I/O, so the daemon that serves that I/O must leave them to another process.

use super::loop_device::ioctl_without_argument;
use super::mapper::{Number, property, split_number};
use crate::procfs::block_device_dir;
use linux_raw_sys::loop_device::{LO_FLAGS_DIRECT_IO, LOOP_CLR_FD, LOOP_SET_CAPACITY, LOOP_SET_STATUS64, loop_info64};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const LINKS: &str = "/dev/mapper";
/// The smallest `lo_sizelimit` of these devices. Luna's udev rule matches the first two decimal digits.
const FIRST_MARK: u64 = 5_600_000_000_000_000_000;
/// `PID_MAX_LIMIT` of the kernel.
const PID_BITS: u32 = 22;

/// A handle to a bare loop device. Dropping it does not remove the device. The field names are part of the restart state.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct BareLoop {
    /// Its device number.
    pub number: Number,
    /// Its `diskseq`, which changes with each use of the number. Kernels before 5.15 have none, and this is 0.
    sequence: u64,
    owner: Number,
}

fn mark_of((start_time, pid): Number) -> u64 {
    FIRST_MARK + (u64::from(start_time) << PID_BITS | u64::from(pid))
}

fn owner_in(mark: u64) -> Option<Number> {
    let bits = mark.checked_sub(FIRST_MARK)?;
    Some((u32::try_from(bits >> PID_BITS).ok()?, (bits % (1 << PID_BITS)) as u32))
}

/// The owner of the device with the sysfs directory `dir`, if it is a bare loop device.
pub fn owner(dir: &Path) -> Option<Number> {
    owner_in(fs::read_to_string(dir.join("loop/sizelimit")).ok()?.trim().parse().ok()?)
}

/// The path of the device with this name.
pub fn link(name: &str) -> PathBuf {
    Path::new(LINKS).join(name)
}

/// Takes the names from all devices of the chosen owners, and lets the kernel free each at its last close. Their I/O must fail already.
pub(crate) fn release_all(is_chosen: impl Fn(Number) -> bool) {
    let entries = fs::read_dir("/sys/block").into_iter().flatten().flatten();
    for entry in entries.filter(|entry| owner(&entry.path()).is_some_and(&is_chosen)) {
        let device = BareLoop::at(&Path::new("/dev").join(entry.file_name())).filter(|device| is_chosen(device.owner));
        if let Some(Err(error)) = device.map(|device| device.release()) {
            tracing::warn!(device = %entry.file_name().display(), %error, "cannot remove the loop device of an attached image");
        }
    }
}

impl BareLoop {
    /// A handle to an open loop device, which [`Self::keep`] then turns into a bare one.
    pub fn new(number: Number, owner: Number) -> Self {
        Self { number, sequence: property(number, "diskseq").unwrap_or(0), owner }
    }

    /// The bare loop device that a path leads to.
    pub fn at(path: &Path) -> Option<Self> {
        let number = split_number(path.metadata().ok()?.rdev());
        Some(Self::new(number, owner_in(property(number, "loop/sizelimit")?)?))
    }

    /// The daemon that has attached its image.
    pub fn owner(&self) -> Number {
        self.owner
    }

    /// Whether the device is known to have been freed. A failure to read sysfs, such as a lack of memory, does not count.
    pub fn is_gone(&self) -> bool {
        matches!(block_device_dir(self.number).join("loop").try_exists(), Ok(false))
            || property(self.number, "diskseq").is_some_and(|sequence| sequence != self.sequence)
            || property(self.number, "loop/sizelimit").is_some_and(|mark| mark != mark_of(self.owner))
    }

    fn node(&self) -> io::Result<PathBuf> {
        Ok(Path::new("/dev").join(block_device_dir(self.number).read_link()?.file_name().unwrap_or_default()))
    }

    /// Opens the device, unless it is gone.
    fn open(&self) -> io::Result<Option<File>> {
        if self.is_gone() {
            return Ok(None);
        }
        let opened = File::open(self.node()?);
        if self.is_gone() { Ok(None) } else { opened.map(Some) }
    }

    /// Sets the owner, and turns off `LO_FLAGS_AUTOCLEAR`.
    fn set_status(&self, device: &File) -> io::Result<()> {
        // SAFETY: `loop_info64` consists of integers, for which zero is valid.
        let mut info: loop_info64 = unsafe { std::mem::zeroed() };
        info.lo_sizelimit = mark_of(self.owner);
        info.lo_flags = LO_FLAGS_DIRECT_IO as u32;
        // SAFETY: the kernel only reads `info`, which is the struct that this ioctl expects.
        let result = unsafe { libc::ioctl(device.as_raw_fd(), LOOP_SET_STATUS64 as libc::Ioctl, &raw const info) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Makes the device outlast its last close, and gives it a name. The caller keeps it open meanwhile.
    ///
    /// # Errors
    /// The name is taken, or the kernel has refused. The device is then freed at its last close.
    pub fn keep(&self, name: &str) -> io::Result<()> {
        let node = self.node()?;
        let device = File::open(&node)?;
        if property(self.number, "diskseq").unwrap_or(0) != self.sequence {
            return Err(io::ErrorKind::NotFound.into());
        }
        // After `losetup -d`, the name of the previous image would now lead to this one.
        self.remove_links()?;
        fs::create_dir_all(LINKS)?;
        self.set_status(&device)?;
        std::os::unix::fs::symlink(node, link(name)).inspect_err(|_| _ = ioctl_without_argument(&device, LOOP_CLR_FD))
    }

    fn remove_links(&self) -> io::Result<()> {
        let node = self.node()?;
        let entries = fs::read_dir(LINKS).into_iter().flatten().flatten();
        let links = entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b"luna-")).map(|entry| entry.path());
        links.filter(|link| link.read_link().is_ok_and(|target| target == node)).for_each(|link| _ = fs::remove_file(link));
        Ok(())
    }

    /// Gives the device the size that the kernel has cached for its file.
    ///
    /// # Errors
    /// The device is gone.
    pub fn resize(&self) -> io::Result<()> {
        ioctl_without_argument(&self.open()?.ok_or(io::ErrorKind::NotFound)?, LOOP_SET_CAPACITY)
    }

    /// Removes the device. Succeeds even if it is gone.
    ///
    /// # Errors
    /// `EBUSY`: the device is open, and stays as it is.
    pub fn remove(&self) -> io::Result<()> {
        let Some(device) = self.open()? else { return Ok(()) };
        // If others have the device open, this only sets `LO_FLAGS_AUTOCLEAR`. Otherwise the device refuses the next ioctl.
        ioctl_without_argument(&device, LOOP_CLR_FD)?;
        match self.set_status(&device) {
            Ok(()) => Err(io::Error::from_raw_os_error(libc::EBUSY)),
            Err(error) if error.raw_os_error() == Some(libc::ENXIO) => self.remove_links(),
            Err(error) => Err(error),
        }
    }

    /// Removes the device's name now, and the device at its last close.
    ///
    /// # Errors
    /// The device cannot be opened.
    pub fn release(&self) -> io::Result<()> {
        let Some(device) = self.open()? else { return Ok(()) };
        self.remove_links()?;
        ioctl_without_argument(&device, LOOP_CLR_FD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_owner_fits_in_a_mark_that_the_udev_rule_matches() {
        assert!(include_str!("../../integrations/udev/56-dm-luna.rules").contains(&format!("|56{}\"", "?".repeat(17))));
        for owner in [(0, 1), (4096, 77), (u32::MAX, (1 << PID_BITS) - 1)] {
            assert_eq!(owner_in(mark_of(owner)), Some(owner));
            assert_eq!(mark_of(owner) / 10_u64.pow(17), 56);
        }
        assert_eq!([0, 1 << 40, u64::MAX].map(owner_in), [None; 3]);
    }
}
