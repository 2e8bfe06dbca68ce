//! Finds and stops the devices that a killed daemon has left behind.
//!
//! A device's ID starts with `VOLUME-INODE-MAJOR-MINOR-`. The last two numbers name its *owner*. On a SAN, the owner is the LUN's block device,
//! which only one process per host can claim. Otherwise the numbers are 0 and the daemon's PID.
//!
//! Invariant: no function here waits without a timeout.

use super::device::{Device, MappedDevice, UUID_PREFIX, property};
use super::error::MapperError;
use super::ioctl;
use super::table::{Number, Table};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// The ID of a device that maps data to the LUN ends with this suffix.
pub const LUN_SUFFIX: &str = "lun";
/// How long to wait for a device's in-flight I/O.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const SYSFS: &str = "/sys/class/block";

struct StaleDevice {
    device: MappedDevice,
    /// The device's table still refers to other devices.
    is_live: bool,
}

/// The owner of the devices that a process creates when its LUN is not on a SAN.
pub fn owner_of_process(pid: u32) -> Number {
    (0, pid)
}

/// Extracts the owner from a device's ID.
pub fn owner(id: &str) -> Option<Number> {
    let mut numbers = id.split('-').skip(2).map(|part| part.parse().ok());
    numbers.next()?.zip(numbers.next()?)
}

/// Lists the devices of an owner. Those that map data to the LUN come first.
fn devices_of(wanted: Number) -> io::Result<Vec<StaleDevice>> {
    let mut found = Vec::new();
    for dir in entries(Path::new(SYSFS))? {
        if text(&dir.join("dm/uuid"))?.strip_prefix(UUID_PREFIX).and_then(owner) == Some(wanted) {
            let name = text(&dir.join("dm/name"))?;
            let is_live = !entries(&dir.join("slaves"))?.is_empty();
            let device = if name.is_empty() { None } else { MappedDevice::find(&name)? };
            found.extend(device.filter(|device| device.id().and_then(owner) == Some(wanted)).map(|device| StaleDevice { device, is_live }));
        }
    }
    found.sort_by_key(|stale| !stale.device.id().is_some_and(|id| id.ends_with(LUN_SUFFIX)));
    Ok(found)
}

/// Whether any device of this owner may still pass I/O to another device.
pub(crate) fn has_any(owner: Number) -> bool {
    devices_of(owner).map_or(true, |devices| devices.iter().any(|stale| stale.is_live))
}

/// Stops and removes all devices of this owner. Afterwards, none of their I/O can reach the LUN.
///
/// # Errors
/// I/O is still in flight.
pub fn stop_all(owner: Number) -> Result<(), MapperError> {
    for StaleDevice { device, is_live } in devices_of(owner).map_err(MapperError::Sysfs)? {
        let path = device.path();
        let device = Arc::new(device);
        if is_live {
            stop(&device).map_err(|cause| MapperError::Stale { path: path.clone(), cause: Box::new(cause) })?;
            tracing::warn!(device = %path.display(), "stopped a device that a previous daemon had attached; its guest now gets I/O errors");
        }
        device.remove_when_closed();
    }
    remove_empty(owner);
    Ok(())
}

/// Removes the devices that never got a table. They pass no I/O and sysfs does not show them, but their names remain taken.
fn remove_empty(wanted: Number) {
    let all = if Path::new("/sys/class/misc/device-mapper").exists() { ioctl::list_devices().unwrap_or_default() } else { Vec::new() };
    let empty = all.into_iter().filter(|listed| property(listed.number, "size").unwrap_or(0) == 0);
    let found = empty.filter_map(|listed| MappedDevice::find(&listed.name).ok().flatten());
    found.filter(|device| device.id().and_then(owner) == Some(wanted)).for_each(|device| device.remove_when_closed());
}

/// Replaces a device's table with the `error` target. Queued and future I/O fails, and the underlying devices are released.
///
/// # Errors
/// I/O is still in flight. The device stops when that I/O completes.
pub fn stop(device: &Arc<MappedDevice>) -> Result<(), MapperError> {
    let thread_device = Arc::clone(device);
    let (sender, receiver) = mpsc::channel();
    let table = Table::Error(property(device.number(), "size").unwrap_or(0).max(1));
    // The ioctl has no timeout, so it runs on a thread that can be abandoned.
    let thread = std::thread::Builder::new().name("luna-stop".into()).spawn(move || drop(sender.send(thread_device.swap(&table))));
    thread.map_err(MapperError::Spawn)?;
    let stopped = receiver.recv_timeout(DRAIN_TIMEOUT).unwrap_or(Err(MapperError::DrainTimeout(DRAIN_TIMEOUT)));
    stopped.or_else(|e| if device.is_gone() { Ok(()) } else { Err(e) })
}

fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    if_exists(std::fs::read_dir(dir).and_then(|all| all.map(|entry| entry.map(|entry| entry.path())).collect()))
}

/// Reads a sysfs attribute. The result is empty if the attribute does not exist, for example because the device has just been removed.
///
/// # Errors
/// The file could not be read, for example for lack of memory. That must not be mistaken for a device that does not exist.
fn text(path: &Path) -> io::Result<String> {
    Ok(if_exists(std::fs::read_to_string(path))?.trim_end().to_owned())
}

fn if_exists<T: Default>(result: io::Result<T>) -> io::Result<T> {
    result.or_else(|e| match e.raw_os_error() {
        Some(libc::ENOENT | libc::ENOTDIR | libc::ENODEV | libc::ENXIO | libc::EINVAL) => Ok(T::default()),
        _ => Err(e),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_owner_is_read_from_the_ids_of_all_releases() {
        assert_eq!(owner("3f9a01c7-21532-254-3-1a2b"), Some((254, 3)));
        assert_eq!(owner("3f9a01c7-21532-0-977-1a2b-12-lun"), Some(owner_of_process(977)));
        assert_eq!([owner("3f9a01c7-21532-254"), owner("a-b-c-d-e")], [None; 2]);
    }
}
