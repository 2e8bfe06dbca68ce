//! Finds and stops the devices that a killed daemon has left behind.
//!
//! A device's ID starts with `VOLUME-INODE-A-B-`. The last two numbers name its *owner*, the daemon: they are derived from its PID namespace, start
//! time and PID. A LUN cannot be the owner, because a
//! volume may leave it while its images are attached.
//!
//! Invariant: no function here waits without a timeout.

use super::device::{Device, MappedDevice, UUID_PREFIX, property};
use super::error::MapperError;
use super::ioctl;
use super::table::{Number, Table};
use crate::bare_loop;
use crate::procfs::{block_device_dir, stat_fields};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// The ID of a device that maps data to the LUN ends with this suffix.
pub const LUN_SUFFIX: &str = "lun";
/// That of a device that sends flushes to the LUN ends with this one.
pub const FLUSH_SUFFIX: &str = "flush";
/// How long to wait for a device's in-flight I/O.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const SYSFS: &str = "/sys/class/block";
/// Major numbers have 12 bits, so the first number of an owner that is a process starts here.
const MIN_START_TIME: u32 = 1 << 12;
/// That number has this many bits of the start time, and above them [`NAMESPACE_BITS`] of the PID namespace's inode number.
const START_TIME_BITS: u32 = 20;
const NAMESPACE_BITS: u32 = 11;
/// The devices that do not map data to the LUN are stopped in batches of this size.
const MAX_CONCURRENT_STOPS: usize = 16;

/// The UUIDs of the devices for which a thread is waiting in the kernel. Retries must not pile up more threads while all paths are down.
static STOPPING: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

struct StaleDevice {
    device: Arc<MappedDevice>,
    /// The device's table still refers to other devices.
    is_live: bool,
}

/// The owner of the devices that the process with this PID creates. The start time tells it from a later process with the same PID.
pub fn owner_of_process(pid: u32) -> Number {
    let start_ticks = stat_fields(pid).and_then(|fields| fields.get(19)?.parse::<u64>().ok());
    (start_ticks.map_or(0, |ticks| MIN_START_TIME + (own_namespace() << START_TIME_BITS) + (ticks % (1 << START_TIME_BITS)) as u32), pid)
}

fn own_namespace() -> u32 {
    std::fs::metadata("/proc/self/ns/pid").map_or(0, |namespace| namespace.ino() % (1 << NAMESPACE_BITS)) as u32
}

/// Whether this owner is a process in another PID namespace, such as a container. `/proc` cannot tell whether it is running.
fn is_foreign((start_time, _): Number) -> bool {
    start_time.checked_sub(MIN_START_TIME).is_some_and(|bits| bits >> START_TIME_BITS != own_namespace())
}

/// Whether this owner is a process that has exited. False if that cannot be determined.
pub fn has_exited(owner: Number) -> bool {
    let (start_time, pid) = owner;
    if (1..MIN_START_TIME).contains(&start_time) || is_foreign(owner) {
        return false;
    }
    let Some(fields) = stat_fields(pid) else { return matches!(Path::new(&format!("/proc/{pid}")).try_exists(), Ok(false)) };
    let (current_start_time, _) = owner_of_process(pid);
    let is_reused = start_time != 0 && current_start_time != 0 && current_start_time != start_time;
    is_reused || fields.first().is_some_and(|state| state == "Z" || state == "X")
}

/// Extracts the owner from a device's ID.
pub fn owner(id: &str) -> Option<Number> {
    let mut numbers = id.split('-').skip(2).map(|part| part.parse().ok());
    numbers.next()?.zip(numbers.next()?)
}

/// Lists the devices of an owner.
fn devices_of(wanted: Number) -> io::Result<Vec<StaleDevice>> {
    let mut found = Vec::new();
    for dir in entries(Path::new(SYSFS))? {
        if text(&dir.join("dm/uuid"))?.strip_prefix(UUID_PREFIX).and_then(owner) == Some(wanted) {
            let name = text(&dir.join("dm/name"))?;
            let is_live = !entries(&dir.join("slaves"))?.is_empty();
            let device = if name.is_empty() { None } else { MappedDevice::find(&name)? };
            let device = device.filter(|device| device.id().and_then(owner) == Some(wanted));
            found.extend(device.map(|device| StaleDevice { device: Arc::new(device), is_live }));
        }
    }
    Ok(found)
}

/// Whether any device of this owner may still pass I/O to another device.
pub fn has_any(owner: Number) -> bool {
    devices_of(owner).map_or(true, |devices| devices.iter().any(|stale| stale.is_live))
}

/// Stops and removes what earlier daemons have left on a LUN. The caller holds the LUN's lock file, so no running daemon uses it.
///
/// # Errors
/// I/O is still in flight.
pub fn stop_all_on(lun: Number) -> Result<(), MapperError> {
    let holders = entries(&block_device_dir(lun).join("holders")).map_err(MapperError::Sysfs)?;
    // A running daemon whose volume has left the LUN may still have a device on it that is waiting to be removed.
    owners_of(&holders, "")?.into_iter().filter(|owner| has_exited(*owner) || is_foreign(*owner)).try_for_each(stop_all)?;
    stop_all(lun)
}

/// Stops and removes the devices of this volume whose daemon has exited. `volume` is the start of their IDs.
///
/// # Errors
/// I/O is still in flight.
pub fn stop_all_of_volume(volume: &str) -> Result<(), MapperError> {
    // A number that is no start time names no process, so nothing proves that its owner has exited.
    let is_stale = |owner @ (start_time, _): Number| start_time >= MIN_START_TIME && has_exited(owner);
    // These do not name their volume, but nothing can use them without their daemon.
    bare_loop::release_all(is_stale);
    let all = entries(Path::new(SYSFS)).map_err(MapperError::Sysfs)?;
    owners_of(&all, volume)?.into_iter().filter(|owner| is_stale(*owner)).try_for_each(stop_all)?;
    remove_empty(&|id| id.starts_with(volume) && owner(id).is_some_and(is_stale));
    Ok(())
}

/// The owners of the devices with these sysfs directories whose IDs start with `prefix`.
fn owners_of(dirs: &[PathBuf], prefix: &str) -> Result<BTreeSet<Number>, MapperError> {
    let mut owners = BTreeSet::new();
    for dir in dirs {
        let uuid = text(&dir.join("dm/uuid")).map_err(MapperError::Sysfs)?;
        owners.extend(uuid.strip_prefix(UUID_PREFIX).filter(|id| id.starts_with(prefix)).and_then(owner));
    }
    Ok(owners)
}

/// Stops and removes all devices of this owner. Afterwards, none of their I/O can reach the LUN.
///
/// # Errors
/// I/O is still in flight. Every device that maps data to the LUN is then at least suspended.
pub fn stop_all(wanted: Number) -> Result<(), MapperError> {
    let devices = devices_of(wanted).map_err(MapperError::Sysfs)?;
    let maps_data = |stale: &StaleDevice| stale.device.id().is_some_and(|id| id.ends_with(LUN_SUFFIX));
    let (on_lun, others): (Vec<_>, Vec<_>) = devices.into_iter().partition(maps_data);
    stop_together(&on_lun)?;
    others.chunks(MAX_CONCURRENT_STOPS).try_for_each(stop_together)?;
    remove_empty(&|id| owner(id) == Some(wanted));
    bare_loop::release_all(|owner| owner == wanted);
    Ok(())
}

/// Stops only those devices of an owner that lead to a LUN. Unlike [`stop_all`], this waits for no I/O on the loop path, which needs a daemon.
///
/// # Errors
/// I/O is still in flight.
pub fn cut_off_from_lun(wanted: Number) -> Result<(), MapperError> {
    let mut on_lun = Vec::new();
    for stale in devices_of(wanted).map_err(MapperError::Sysfs)? {
        let below = entries(&block_device_dir(stale.device.number()).join("slaves")).map_err(MapperError::Sysfs)?;
        // The preloaded table counts too, so the loop path is among them before and after a revocation.
        let owners = below.chunks(1).map(|device| owners_of(device, "")).collect::<Result<Vec<_>, _>>()?;
        let is_revoked = owners.iter().all(|owner| owner.contains(&wanted));
        if !is_revoked && stale.device.id().is_some_and(|id| id.ends_with(LUN_SUFFIX) || id.ends_with(FLUSH_SUFFIX)) {
            on_lun.push(stale);
        }
    }
    stop_together(&on_lun)
}

/// Starts to stop all these devices before it waits for any of them, and removes those that have stopped. Returns the first error.
fn stop_together(devices: &[StaleDevice]) -> Result<(), MapperError> {
    let until = Instant::now() + DRAIN_TIMEOUT;
    let started: Vec<_> = devices.iter().map(|stale| stale.is_live.then(|| Stopping::start(&stale.device))).collect();
    let mut result = Ok(());
    for (StaleDevice { device, .. }, stopping) in devices.iter().zip(started) {
        match stopping.map(|stopping| stopping?.wait(until)) {
            Some(Err(cause)) => {
                result = result.and(Err(MapperError::Stale { path: device.path(), cause: Box::new(cause) }));
                continue;
            }
            Some(Ok(())) if !device.path().to_string_lossy().contains('.') => {
                let path = device.path();
                tracing::warn!(device = %path.display(), "stopped a device that a previous daemon had attached; its guest now gets I/O errors");
            }
            Some(Ok(())) | None => {}
        }
        device.remove_when_closed();
    }
    result
}

/// Removes the devices that never got a table. They pass no I/O and sysfs does not show them, but their names remain taken.
fn remove_empty(is_wanted: &dyn Fn(&str) -> bool) {
    let all = if Path::new("/sys/class/misc/device-mapper").exists() { ioctl::list_devices().unwrap_or_default() } else { Vec::new() };
    let empty = all.into_iter().filter(|listed| property(listed.number, "size").unwrap_or(0) == 0);
    let found = empty.filter_map(|listed| MappedDevice::find(&listed.name).ok().flatten());
    found.filter(|device| device.id().is_some_and(is_wanted)).for_each(|device| device.remove_when_closed());
}

/// Replaces a device's table with the `error` target. Queued and future I/O fails, and the underlying devices are released.
///
/// # Errors
/// I/O is still in flight. The device stops when that I/O completes.
pub fn stop(device: &Arc<MappedDevice>) -> Result<(), MapperError> {
    Stopping::start(device)?.wait(Instant::now() + DRAIN_TIMEOUT)
}

/// A device that is being stopped. The ioctl has no timeout, so it runs on a thread that can be abandoned.
struct Stopping {
    device: Arc<MappedDevice>,
    result: mpsc::Receiver<Result<(), MapperError>>,
}

impl Stopping {
    fn start(device: &Arc<MappedDevice>) -> Result<Self, MapperError> {
        if !STOPPING.lock().insert(device.uuid.clone()) {
            return Err(MapperError::DrainTimeout(DRAIN_TIMEOUT));
        }
        let thread_device = Arc::clone(device);
        let (sender, result) = mpsc::channel();
        let table = Table::Error(property(device.number(), "size").unwrap_or(0).max(1));
        let stop = move || {
            let stopped = thread_device.swap(&table);
            STOPPING.lock().remove(&thread_device.uuid);
            let _ = sender.send(stopped);
        };
        if let Err(error) = std::thread::Builder::new().name("luna-stop".into()).spawn(stop) {
            STOPPING.lock().remove(&device.uuid);
            return Err(MapperError::Spawn(error));
        }
        Ok(Self { device: Arc::clone(device), result })
    }

    fn wait(self, until: Instant) -> Result<(), MapperError> {
        let stopped = self.result.recv_timeout(until.saturating_duration_since(Instant::now()));
        stopped.unwrap_or(Err(MapperError::DrainTimeout(DRAIN_TIMEOUT))).or_else(|e| self.device.is_gone().ok_or(e))
    }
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
        assert_eq!(owner("3f9a01c7-21532-0-977-1a2b-12-lun"), Some((0, 977)));
        assert_eq!([owner("3f9a01c7-21532-254"), owner("a-b-c-d-e")], [None; 2]);
    }

    #[test]
    fn only_a_process_that_has_exited_is_a_stale_owner() {
        let mut child = std::process::Command::new("sleep").arg("100").spawn().expect("sleep");
        let child_owner = owner_of_process(child.id());
        let (start_time, pid) = child_owner;
        assert!(start_time >= MIN_START_TIME);
        assert!(!has_exited(child_owner) && !has_exited((0, pid)));
        assert!(has_exited((start_time ^ 1, pid)), "an earlier process with this PID");
        child.kill().expect("kill");
        while !has_exited(child_owner) {
            std::thread::yield_now();
        }
        assert_eq!(owner_of_process(pid), child_owner, "a zombie");
        child.wait().expect("wait");
        assert!(has_exited(child_owner) && has_exited((0, pid)));
        assert!(!has_exited((254, pid)), "a LUN");
        assert!(!has_exited((MIN_START_TIME + ((own_namespace() ^ 1) << START_TIME_BITS), pid)), "a process in a container");
    }
}
