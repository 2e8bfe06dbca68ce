//! A loop device over a disk file: the way by which the requests of an attached disk reach the file system.
//!
//! Invariant: it has direct I/O, so this machine caches nothing that another host may change.

use crate::kernel::mapper::property;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The size limit of these devices: "LUNA" in the upper half, far beyond any file. The udev rule of Luna knows them by it.
const MARK: u64 = 0x4c55_4e41_0000_0000;
const GET_FREE: libc::Ioctl = 0x4C82;
const CONFIGURE: libc::Ioctl = 0x4C0A;
/// The device ends when its last user closes it.
const AUTOCLEAR: u32 = 4;
const DIRECT_IO: u32 = 16;
/// Largest request, in KiB. The daemon copies each first write, and the device has 128 requests in flight. When the kernel writes back pages because
/// it lacks memory, these copies must not need much of it.
const MAX_KIB: &str = "256";
/// Other programs may take a free device first.
const ATTEMPTS: u32 = 1000;

/// `struct loop_config`.
#[derive(Default)]
#[repr(C)]
struct Config {
    fd: u32,
    block_size: u32,
    place: [u64; 4],
    size_limit: u64,
    unused: [u32; 3],
    flags: u32,
    names: [u64; 30],
}

const _: () = assert!(size_of::<Config>() == 304);

/// Makes a loop device with sectors of this size over `file`. Returns it open, and its path. It ends when no program or device uses it.
///
/// The kernel sends requests to the file system of `file` meanwhile, so the daemon of that file system must not call this.
///
/// # Errors
/// The kernel has no loop devices, or cannot use the file without its cache.
pub fn create(file: &File, sector_bytes: u32) -> io::Result<(File, String)> {
    let open = |path: &str| File::options().read(true).write(true).open(path).map_err(|e| io::Error::new(e.kind(), format!("{path}: {e}")));
    let control = open("/dev/loop-control")?;
    let (fd, flags) = (file.as_raw_fd() as u32, AUTOCLEAR | DIRECT_IO);
    let config = Config { fd, block_size: sector_bytes, size_limit: MARK, flags, ..Config::default() };
    for _ in 0..ATTEMPTS {
        // SAFETY: this call takes no argument.
        let free = unsafe { libc::ioctl(control.as_raw_fd(), GET_FREE) };
        if free < 0 {
            return Err(io::Error::last_os_error());
        }
        let path = format!("/dev/loop{free}");
        let device = open(&path)?;
        // SAFETY: the kernel only reads `config`, which has the size of its struct.
        if unsafe { libc::ioctl(device.as_raw_fd(), CONFIGURE, &raw const config) } < 0 {
            match io::Error::last_os_error() {
                e if e.raw_os_error() == Some(libc::EBUSY) => continue,
                e => return Err(e),
            }
        }
        let rdev = device.metadata()?.rdev();
        let number = super::mapper::split_number(rdev);
        if let Err(error) = std::fs::write(format!("/sys/block/loop{free}/queue/max_sectors_kb"), MAX_KIB) {
            tracing::debug!(path, %error, "cannot limit the requests of a loop device");
        }
        return match property(number, "loop/dio") {
            Some(1) => Ok((device, path)),
            _ => Err(io::Error::other("the loop device has no direct I/O")),
        };
    }
    Err(io::Error::other("other programs take each free loop device"))
}

/// Whether this directory of /sys is that of such a device.
pub(crate) fn is_ours(dir: &Path) -> bool {
    std::fs::read_to_string(dir.join("loop/sizelimit")).is_ok_and(|limit| limit.trim().parse() == Ok(MARK))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_udev_rule_has_the_mark() {
        assert!(include_str!("../../../tools/11-dm-luna.rules").contains(&format!("ATTR{{loop/sizelimit}}==\"{}\"", super::MARK)));
    }
}
