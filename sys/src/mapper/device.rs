//! Creates a device-mapper device, replaces its table and removes it.
//!
//! Invariant: the UUID of every device created here starts with [`UUID_PREFIX`], so that a later process can find stale devices.

use super::deadline::Deadline;
use super::error::MapperError;
use super::ioctl::{
    DM_DEFERRED_REMOVE, DM_INACTIVE_PRESENT_FLAG, DM_SKIP_LOCKFS_FLAG, DM_STATUS_TABLE_FLAG, DM_SUSPEND_FLAG, DmIoctl, UDEV_NO_SCAN,
};
use super::table::{Number, Table};
use crate::procfs::block_device_dir;
use linux_raw_sys::ioctl::{DM_DEV_CREATE, DM_DEV_REMOVE, DM_DEV_RENAME, DM_DEV_STATUS, DM_DEV_SUSPEND, DM_TABLE_CLEAR, DM_TABLE_STATUS};
use rustix::fs::{CWD, FileType, Mode};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// The start of the UUID of every device that belongs to an attached image.
pub const UUID_PREFIX: &str = "LUNA-";
/// How long to wait for udev to create a new device's node.
const UDEV_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_REGIONS_PER_MESSAGE: usize = 256;

/// The I/O statistics of a device since its creation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// The count, bytes and total nanoseconds of reads.
    pub reads: [u64; 3],
    /// The count, bytes and total nanoseconds of writes.
    pub writes: [u64; 3],
}

/// A device-mapper device, real or simulated.
pub trait Device: Send + Sync {
    /// The number by which tables refer to the device.
    fn number(&self) -> Number;

    /// Waits for the I/O in flight, then activates `table`. New I/O is queued in the meantime.
    ///
    /// # Errors
    /// The device either keeps running with its old table, or stays suspended with one of the two tables until a later call succeeds.
    fn swap(&self, table: &Table) -> Result<(), MapperError>;

    /// Like [`Self::swap`], but queues new I/O for at most `limit`.
    ///
    /// # Errors
    /// As for `swap`. [`MapperError::DrainTimeout`]: the I/O in flight took longer, and the device runs with its old table.
    fn swap_within(&self, table: &Table, _limit: Duration) -> Result<(), MapperError> {
        self.swap(table)
    }

    /// Loads the table for [`Self::swap_preloaded`], which then neither opens a device nor allocates a table. I/O is not affected.
    ///
    /// # Errors
    /// The kernel rejected the table.
    fn preload(&self, _table: &Table) -> Result<(), MapperError> {
        Ok(())
    }

    /// Like [`Self::swap`], with the table of [`Self::preload`], which refers to no device but `below`. `table` builds it again if the kernel
    /// no longer has it.
    ///
    /// # Errors
    /// As for `swap`.
    fn swap_preloaded(&self, _below: Number, table: &dyn Fn() -> Table) -> Result<(), MapperError> {
        self.swap(&table())
    }

    /// Moves these regions of a [`Table::Switch`] to its second path. Does not wait for I/O.
    ///
    /// # Errors
    /// The kernel is out of memory.
    fn divert(&self, regions: &[u64]) -> Result<(), MapperError>;

    /// The device's statistics, or `None` if they cannot be read.
    fn counters(&self) -> Option<Counters>;

    /// Whether the device is known not to exist. An administrator may have removed it.
    fn is_gone(&self) -> bool;

    /// Removes the device now, or on its last close if it is in use.
    fn remove_when_closed(&self);
}

/// The result of `DM_DEV_STATUS`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Status {
    /// A process or another device has the device open.
    pub is_open: bool,
    /// The device is suspended, and queues its I/O.
    pub is_suspended: bool,
}

/// A handle to a device-mapper device. Dropping it does not remove the device. Ioctls use the UUID, because an administrator can rename a device.
#[derive(Debug)]
pub struct MappedDevice {
    name: String,
    pub(super) uuid: String,
    pub(super) number: Number,
    stat: OnceLock<File>,
}

impl MappedDevice {
    /// Creates a device and activates `table`. The caller must never reuse `id` on this host.
    ///
    /// # Errors
    /// The name is taken, a device in the table is open exclusively, or a kernel module is missing.
    pub fn create(name: &str, id: &str, table: &Table) -> Result<Self, MapperError> {
        let uuid = format!("{UUID_PREFIX}{id}");
        let created = DmIoctl::new(name, &uuid).call(DM_DEV_CREATE).map_err(MapperError::ioctl("create", name))?;
        let device = Self { name: name.to_owned(), uuid, number: created.number(), stat: OnceLock::new() };
        let started = device.swap(table).and_then(|()| match table {
            // dm-switch initially assigns regions to its paths round-robin, so map all of them to the first path.
            Table::Switch { sectors, region, .. } if sectors > region => {
                device.set_regions(&format!(" 0:0 R1,{:x}", (sectors - 1) / region))
            }
            _ => Ok(()),
        });
        started.inspect_err(|_| device.remove_when_closed())?;
        Ok(device)
    }

    /// A handle to a device that a predecessor of this process has created.
    pub fn inherit(name: &str, id: &str, number: Number) -> Self {
        Self { name: name.to_owned(), uuid: format!("{UUID_PREFIX}{id}"), number, stat: OnceLock::new() }
    }

    /// The name that the device was created with.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Looks up a device by name.
    ///
    /// # Errors
    /// `DM_DEV_STATUS` failed.
    pub fn find(name: &str) -> io::Result<Option<Self>> {
        let found = if_exists(DmIoctl::new(name, "").call(DM_DEV_STATUS))?;
        Ok(found.map(|found| Self { name: name.to_owned(), uuid: found.uuid(), number: found.number(), stat: OnceLock::new() }))
    }

    /// The UUID without [`UUID_PREFIX`], or `None` if the device does not belong to an attached image.
    pub fn id(&self) -> Option<&str> {
        self.uuid.strip_prefix(UUID_PREFIX)
    }

    fn header(&self) -> DmIoctl {
        DmIoctl::new("", &self.uuid)
    }

    /// Activates the loaded table. Without `DM_SUSPEND_FLAG`, `DM_DEV_SUSPEND` suspends the device, swaps the tables and resumes it.
    fn activate(&self) -> Result<(), MapperError> {
        let resumed = self.header().with_flags(DM_SKIP_LOCKFS_FLAG, UDEV_NO_SCAN).call(DM_DEV_SUSPEND);
        resumed.map(drop).map_err(MapperError::ioctl("activate the new table of", &self.name))
    }

    fn refers_only_to(&self, other: Number) -> bool {
        let Ok(other_dir) = block_device_dir(other).canonicalize() else { return false };
        let is_other = |entry: io::Result<std::fs::DirEntry>| entry.is_ok_and(|entry| Some(&*entry.file_name()) == other_dir.file_name());
        std::fs::read_dir(block_device_dir(self.number).join("slaves")).is_ok_and(|slaves| slaves.map(is_other).eq([true]))
    }

    /// Turns off discard for this device, and so for every table that is loaded over it later. Some kernels undo this at the next swap.
    ///
    /// # Errors
    /// sysfs rejected the setting.
    pub fn disable_discard(&self) -> Result<(), MapperError> {
        let written = std::fs::write(block_device_dir(self.number).join("queue/discard_max_bytes"), "0");
        written.map_err(MapperError::ioctl("turn off discard for", &self.name))
    }

    fn set_regions(&self, mappings: &str) -> Result<(), MapperError> {
        self.header()
            .message(&format!("set_region_mappings{mappings}"))
            .map_err(MapperError::ioctl("set the region mappings of", &self.name))
    }

    /// The device node.
    pub fn path(&self) -> PathBuf {
        Path::new("/dev/mapper").join(&self.name)
    }

    fn dev_t(&self) -> u64 {
        let (major, minor) = self.number;
        rustix::fs::makedev(major, minor)
    }

    /// Waits until [`Self::path`] refers to this device. Creates the node if udev does not.
    ///
    /// # Errors
    /// The node cannot be created.
    pub fn make_node(&self) -> Result<(), MapperError> {
        let path = self.path();
        let number = self.dev_t();
        let begun = Instant::now();
        let has_node = || path.metadata().is_ok_and(|meta| meta.rdev() == number);
        while !has_node() && Path::new("/run/udev/control").exists() && begun.elapsed() < UDEV_TIMEOUT {
            std::thread::sleep(Duration::from_millis(5));
        }
        if has_node() {
            return Ok(());
        }
        // An earlier device with the same name may have left its node behind.
        let _ = std::fs::remove_file(&path);
        let made = rustix::fs::mknodat(CWD, &path, FileType::BlockDevice, Mode::RUSR | Mode::WUSR, number);
        made.or_else(|e| if has_node() { Ok(()) } else { Err(MapperError::DeviceNode { path: path.clone(), cause: e.into() }) })
    }

    /// The device's status, or `None` if it does not exist.
    ///
    /// # Errors
    /// `DM_DEV_STATUS` failed.
    pub fn status(&self) -> io::Result<Option<Status>> {
        let result = if_exists(self.header().call(DM_DEV_STATUS))?;
        Ok(result.map(|reply| Status { is_open: reply.open_count > 0, is_suspended: reply.flags & DM_SUSPEND_FLAG != 0 }))
    }

    /// Whether the device is open. Returns `true` if that cannot be determined.
    pub fn is_open(&self) -> bool {
        self.status().map_or(true, |status| status.is_some_and(|s| s.is_open))
    }

    /// Removes the device. Succeeds even if it does not exist.
    ///
    /// # Errors
    /// The device is open.
    pub fn remove(&self) -> io::Result<()> {
        self.remove_with(0)
    }

    /// Frees the device's name now, even if it is open, and removes the device at its last close.
    ///
    /// # Errors
    /// The kernel has refused.
    pub fn retire(&self) -> io::Result<()> {
        self.remove_with(DM_DEFERRED_REMOVE)?;
        let (_, minor) = self.number;
        let new_name = format!("{}.{minor:x}-dead\0", self.name);
        // `DM_DEV_RENAME` cannot find a device by its UUID.
        if Self::find(&self.name)?.is_some_and(|named| named.uuid == self.uuid) {
            let renamed = DmIoctl::new(&self.name, "").with_flags(0, UDEV_NO_SCAN).call_with(DM_DEV_RENAME, new_name.as_bytes());
            if_exists(renamed.map(|(reply, _)| reply))?;
        }
        Ok(())
    }

    fn remove_with(&self, flags: u32) -> io::Result<()> {
        if_exists(self.header().with_flags(flags, UDEV_NO_SCAN).call(DM_DEV_REMOVE))?;
        // udev removes only its own links. A node from `make_node` must go too, because the kernel will reuse the device number.
        let is_ours = |meta: std::fs::Metadata| meta.file_type().is_block_device() && meta.rdev() == self.dev_t();
        if self.path().symlink_metadata().is_ok_and(is_ours) {
            let _ = std::fs::remove_file(self.path());
        }
        Ok(())
    }
}

impl Device for MappedDevice {
    fn number(&self) -> Number {
        self.number
    }

    fn swap(&self, table: &Table) -> Result<(), MapperError> {
        self.preload(table)?;
        self.activate()
    }

    fn swap_within(&self, table: &Table, limit: Duration) -> Result<(), MapperError> {
        self.preload(table)?;
        let begun = Instant::now();
        let deadline = Deadline::after(limit)?;
        let activated = self.activate();
        drop(deadline);
        let Err(error) = activated else { return Ok(()) };
        // Kernels differ in the error that they return for an interrupted suspend, and in whether they keep the loaded table.
        let is_cleared = self.header().call(DM_TABLE_CLEAR).is_ok_and(|reply| reply.flags & DM_SUSPEND_FLAG == 0);
        Err(if is_cleared && begun.elapsed() >= limit { MapperError::DrainTimeout(limit) } else { error })
    }

    fn preload(&self, table: &Table) -> Result<(), MapperError> {
        let loaded = self.header().load_table(table.targets());
        loaded.map_err(|cause| MapperError::TableLoad { name: self.name.clone(), module: table.module(), cause })
    }

    fn swap_preloaded(&self, below: Number, table: &dyn Fn() -> Table) -> Result<(), MapperError> {
        // `dmsetup clear` and a failed swap drop the loaded table. A resume would then succeed without changing anything.
        let is_loaded = self.header().call(DM_DEV_STATUS).is_ok_and(|reply| reply.flags & DM_INACTIVE_PRESENT_FLAG != 0);
        // `dmsetup resume` may have activated it already. Another swap would then wait for I/O to `below`, which may be waiting for this call.
        if is_loaded || self.refers_only_to(below) { self.activate() } else { self.swap(&table()) }
    }

    fn divert(&self, regions: &[u64]) -> Result<(), MapperError> {
        let mappings = |batch: &[u64]| batch.iter().map(|region| format!(" {region:x}:1")).collect::<String>();
        regions.chunks(MAX_REGIONS_PER_MESSAGE).try_for_each(|batch| self.set_regions(&mappings(batch)))
    }

    fn counters(&self) -> Option<Counters> {
        if self.stat.get().is_none() {
            let _ = self.stat.set(File::open(block_device_dir(self.number).join("stat")).ok()?);
        }
        let mut text = [0; 512];
        let len = self.stat.get()?.read_at(&mut text, 0).ok()?;
        parse_counters(std::str::from_utf8(&text[..len]).ok()?)
    }

    fn is_gone(&self) -> bool {
        matches!(self.status(), Ok(None))
    }

    fn remove_when_closed(&self) {
        if let Err(error) = self.remove_with(DM_DEFERRED_REMOVE) {
            tracing::warn!(device = self.name, %error, "cannot remove a device of an attached image");
        }
    }
}

fn parse_counters(stat: &str) -> Option<Counters> {
    let fields: Vec<u64> = stat.split_whitespace().map_while(|field| field.parse().ok()).collect();
    let &[reads, _, read, reading_ms, writes, _, written, writing_ms, ..] = &fields[..] else { return None };
    Some(Counters { reads: [reads, read * 512, reading_ms * 1_000_000], writes: [writes, written * 512, writing_ms * 1_000_000] })
}

fn if_exists(result: io::Result<DmIoctl>) -> io::Result<Option<DmIoctl>> {
    result.map(Some).or_else(|e| if e.raw_os_error() == Some(libc::ENXIO) { Ok(None) } else { Err(e) })
}

/// Reads a numeric sysfs attribute of a block device, such as `size` or `queue/minimum_io_size`.
pub fn property(device: Number, name: &str) -> Option<u64> {
    std::fs::read_to_string(block_device_dir(device).join(name)).ok()?.trim().parse().ok()
}

/// Contains what `dmsetup table` prints for a device. Empty if that is not available.
pub fn target_table(device: Number) -> String {
    table_status(device, DM_STATUS_TABLE_FLAG)
}

/// Contains what `dmsetup status` prints for a device. Empty if that is not available.
pub fn target_status(device: Number) -> String {
    table_status(device, 0)
}

fn table_status(device: Number, flags: u32) -> String {
    let result = DmIoctl::by_number(device).with_flags(flags, 0).call_with(DM_TABLE_STATUS, &[0; 1 << 14]);
    result.map_or_default(|(_, data)| String::from_utf8_lossy_owned(data))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_read_from_the_fields_of_the_kernel() {
        let counters = parse_counters("  3 1 24 2   5 0 80 7  0 9 9  11 0 88 1  4 2\n");
        assert_eq!(counters, Some(Counters { reads: [3, 12288, 2_000_000], writes: [5, 40960, 7_000_000] }));
        assert_eq!(parse_counters("3 1 24"), None);
    }
}
