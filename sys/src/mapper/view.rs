//! A read-only device assembled from ranges of other devices, with zeros between them. Needs `dm-zero`.
//!
//! Invariants:
//! - The kernel rejects writes to a view, and opens the underlying devices read-only.
//! - A view's UUID does not start with [`UUID_PREFIX`](super::UUID_PREFIX). It outlives the process that created it, and no daemon removes it
//!   as stale.

use super::device::{MappedDevice, property};
use super::error::MapperError;
use super::ioctl::{DM_READONLY_FLAG, DM_SKIP_LOCKFS_FLAG, DmIoctl, UDEV_NO_SCAN};
use super::table::{Number, Segment, Target};
use linux_raw_sys::ioctl::{DM_DEV_CREATE, DM_DEV_SUSPEND};
use std::io;

const VIEW_UUID_PREFIX: &str = "VMFS-";
/// Recent kernels reject longer tables.
const DM_MAX_TARGETS: usize = 1 << 20;

/// A segment of a view.
#[derive(Clone, Copy, Debug)]
pub struct Stretch {
    /// The length, in 512-byte sectors.
    pub sectors: u64,
    /// The underlying device and the first sector on it, or `None` for zeros.
    pub below: Option<(Number, u64)>,
}

impl Stretch {
    fn target(&self) -> Target {
        match self.below {
            Some((device, offset)) => Target::linear(&Segment { sectors: self.sectors, device, offset }),
            None => Target { sectors: self.sectors, target_type: "zero", params: String::new() },
        }
    }
}

/// Creates the device `name`, unless it already exists with the same table.
///
/// # Errors
/// The device exists with a different table and is open, an underlying device is open exclusively, or a kernel module is missing.
pub fn make(name: &str, segments: &[Stretch]) -> Result<(), MapperError> {
    if segments.len() > DM_MAX_TARGETS {
        return Err(MapperError::TooManySegments { name: name.to_owned(), segments: segments.len(), limit: DM_MAX_TARGETS });
    }
    let targets: Vec<Target> = segments.iter().map(Stretch::target).collect();
    // The UUID contains a checksum of the table, so comparing UUIDs compares tables.
    let mut checksum = crc32fast::Hasher::new();
    for Target { sectors, params, .. } in &targets {
        checksum.update(format!("{sectors} {params};").as_bytes());
    }
    let uuid = format!("{VIEW_UUID_PREFIX}{:08x}-{name}", checksum.finalize());
    let create_error = MapperError::ioctl("create", name);
    match MappedDevice::find(name).map_err(create_error)? {
        Some(old) if old.uuid == uuid && property(old.number, "size").is_some_and(|size| size > 0) => return old.make_node(),
        Some(_) => remove(name).map_err(|cause| MapperError::NameInUse { name: name.to_owned(), cause })?,
        None => {}
    }
    DmIoctl::new(name, &uuid).with_flags(DM_READONLY_FLAG, 0).call(DM_DEV_CREATE).map_err(create_error)?;
    activate(name, &uuid, targets).inspect_err(|_| drop(remove(name)))
}

/// Loads the table of a new view, resumes the device and waits for its node.
fn activate(name: &str, uuid: &str, targets: Vec<Target>) -> Result<(), MapperError> {
    DmIoctl::new("", uuid).with_flags(DM_READONLY_FLAG, 0).load_table(targets).map_err(|cause| match cause.raw_os_error() {
        Some(libc::EBUSY) => MapperError::LunBusy(name.to_owned()),
        _ => MapperError::TableLoad { name: name.to_owned(), module: Some("dm-zero"), cause },
    })?;
    // Without `DM_SUSPEND_FLAG`, `DM_DEV_SUSPEND` resumes the device.
    let resume = DmIoctl::new("", uuid).with_flags(DM_READONLY_FLAG | DM_SKIP_LOCKFS_FLAG, UDEV_NO_SCAN);
    resume.call(DM_DEV_SUSPEND).map_err(MapperError::ioctl("resume", name))?;
    let device = MappedDevice::find(name).map_err(MapperError::ioctl("create", name))?;
    device.ok_or_else(|| MapperError::Removed(name.to_owned()))?.make_node()
}

/// Removes the device. Succeeds even if it does not exist.
///
/// # Errors
/// The device is open, or was not created by [`make`].
pub fn remove(name: &str) -> io::Result<()> {
    match MappedDevice::find(name) {
        Ok(Some(device)) if device.uuid.starts_with(VIEW_UUID_PREFIX) => device.remove(),
        Ok(Some(_)) => Err(io::Error::other("it was created by another application")),
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        Ok(None) | Err(_) => Ok(()),
    }
}
