//! A loop device backed by a disk image. It carries the I/O of an attached image to the file system.
//!
//! Invariant: the device uses direct I/O, so this host caches nothing that another host may change.

use crate::kernel;
use crate::mapper::{Number, property, split_number};
use linux_raw_sys::loop_device::{
    LO_FLAGS_AUTOCLEAR, LO_FLAGS_DIRECT_IO, LOOP_CONFIGURE, LOOP_CTL_GET_FREE, LOOP_GET_STATUS64, LOOP_SET_DIRECT_IO, loop_config,
    loop_info64,
};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The `lo_sizelimit` by which Luna's udev rule recognizes these devices: "LUNA" in the upper half, far beyond the size of any file.
const MARK: u64 = 0x4c55_4e41_0000_0000;
/// The largest I/O. The daemon copies each allocating write, and the device has up to 128 in flight. These copies must stay small, because the
/// kernel may be writing back pages under memory pressure.
const MAX_SECTORS_KB: &str = "256";
/// Another process may take a free device between `LOOP_CTL_GET_FREE` and `LOOP_CONFIGURE`.
const MAX_ATTEMPTS: u32 = 1000;
/// The first version with `LOOP_CONFIGURE`. Earlier ones reject it, like any unknown ioctl, with `EINVAL`.
pub const MIN_KERNEL: kernel::Version = [5, 8];

/// An open loop device. The kernel frees it on its last close.
#[derive(Debug)]
pub struct LoopDevice {
    _file: File,
    /// The device node.
    pub path: String,
}

/// Creates a loop device backed by `file`, with a logical block size of `sector_bytes`.
///
/// The kernel sends requests to the file system of `file` during this call, so the daemon of that file system must not make it.
///
/// # Errors
/// The kernel has no loop driver, or cannot use direct I/O on the file.
pub fn create(file: &File, sector_bytes: u32) -> io::Result<LoopDevice> {
    let open = |path: &str| File::options().read(true).write(true).open(path).map_err(|e| io::Error::new(e.kind(), format!("{path}: {e}")));
    let control = open("/dev/loop-control")?;
    // SAFETY: `loop_config` consists of integers, for which zero is valid.
    let mut config: loop_config = unsafe { std::mem::zeroed() };
    config.fd = file.as_raw_fd() as u32;
    config.block_size = sector_bytes;
    config.info.lo_sizelimit = MARK;
    config.info.lo_flags = LO_FLAGS_AUTOCLEAR as u32 | LO_FLAGS_DIRECT_IO as u32;
    for _ in 0..MAX_ATTEMPTS {
        // SAFETY: this ioctl takes no argument.
        let free = unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE as libc::Ioctl) };
        if free < 0 {
            return Err(io::Error::last_os_error());
        }
        let path = format!("/dev/loop{free}");
        let device = open(&path)?;
        // SAFETY: the kernel only reads `config`, which is the struct that this ioctl expects.
        if unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE as libc::Ioctl, &raw const config) } < 0 {
            match io::Error::last_os_error() {
                e if e.raw_os_error() == Some(libc::EBUSY) => continue,
                e if e.raw_os_error() == Some(libc::EINVAL) && !kernel::is_at_least(MIN_KERNEL) => {
                    return Err(io::Error::new(e.kind(), format!("LOOP_CONFIGURE, which needs Linux 5.8, has failed: {e}")));
                }
                e => return Err(e),
            }
        }
        let number = split_number(device.metadata()?.rdev());
        if let Err(error) = std::fs::write(format!("/sys/block/loop{free}/queue/max_sectors_kb"), MAX_SECTORS_KB) {
            tracing::debug!(path, %error, "cannot limit the I/O size of a loop device");
        }
        return match property(number, "loop/dio") {
            Some(1) => Ok(LoopDevice { _file: device, path }),
            _ => Err(io::Error::other("the loop device has no direct I/O")),
        };
    }
    Err(io::Error::other("other processes keep taking the free loop devices"))
}

/// Whether the device with the sysfs directory `dir` was made by [`create`].
pub fn is_ours(dir: &Path) -> bool {
    std::fs::read_to_string(dir.join("loop/sizelimit")).is_ok_and(|limit| limit.trim().parse() == Ok(MARK))
}

/// If `device` is a loop device without direct I/O, the device number of the file system that has its backing file.
pub fn buffered_backing(device: &File) -> Option<Number> {
    if property(split_number(device.metadata().ok()?.rdev()), "loop/dio") != Some(0) {
        return None;
    }
    // SAFETY: `loop_info64` consists of integers, for which zero is valid.
    let mut info: loop_info64 = unsafe { std::mem::zeroed() };
    // SAFETY: the device is a loop device, for which this ioctl writes exactly that struct.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), LOOP_GET_STATUS64 as libc::Ioctl, &raw mut info) };
    (result == 0).then(|| split_number(info.lo_device))
}

/// Switches a loop device to direct I/O, even while it is in use.
///
/// # Errors
/// `EINVAL` if its offset or its block size does not suit the backing file. The device then works as before.
pub fn enable_direct_io(device: &File) -> io::Result<()> {
    // SAFETY: the argument is a number, not a pointer.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), LOOP_SET_DIRECT_IO as libc::Ioctl, 1_usize) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Writes back and drops the page cache of any block device. The kernel itself drops it only at the last close.
///
/// # Errors
/// `BLKFLSBUF` failed.
pub fn drop_page_cache(device: &File) -> io::Result<()> {
    ioctl_without_argument(device, linux_raw_sys::ioctl::BLKFLSBUF)
}

pub(crate) fn ioctl_without_argument(device: &File, request: u32) -> io::Result<()> {
    // SAFETY: the argument is null, so the kernel cannot write to this process's memory.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), request as libc::Ioctl, 0_usize) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_udev_rule_has_the_mark() {
        assert!(include_str!("../../integrations/udev/56-dm-luna.rules").contains(&format!("ATTR{{loop/sizelimit}}==\"{}|", super::MARK)));
    }
}
