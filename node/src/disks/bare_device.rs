//! The guest's device on a kernel without device-mapper: the loop device itself. It never gets a direct mapping.

use crate::disks::device_helper::Change;
use crate::disks::error::AttachError;
use luna_sys::bare_loop::{self, BareLoop};
use luna_sys::mapper::{Counters, Device, MapperError, Number, Table};
use std::io;
use std::path::PathBuf;

/// A bare loop device with its name.
pub(crate) struct BareDevice {
    pub(super) name: String,
    pub(super) handle: BareLoop,
}

impl BareDevice {
    /// Keeps and names a loop device that the caller has open.
    pub(super) fn create(name: String, number: Number, owner: Number) -> Result<Self, AttachError> {
        let device = Self { name, handle: BareLoop::new(number, owner) };
        let kept = Change::Keep { device: device.handle, name: device.name.clone() }.apply();
        kept.inspect_err(|_| device.remove_when_closed()).map_err(|cause| AttachError::Io {
            action: "create",
            path: device.path(),
            cause,
        })?;
        Ok(device)
    }

    pub(super) fn path(&self) -> PathBuf {
        bare_loop::link(&self.name)
    }

    /// Follows the size of the image.
    pub(super) fn resize(&self) -> Result<(), AttachError> {
        Change::Resize(self.handle).apply().map_err(|cause| AttachError::Io { action: "resize", path: self.path(), cause })
    }
}

impl Device for BareDevice {
    fn number(&self) -> Number {
        self.handle.number
    }

    fn swap(&self, _table: &Table) -> Result<(), MapperError> {
        Err(MapperError::Io(io::ErrorKind::Unsupported.into()))
    }

    fn divert(&self, _regions: &[u64]) -> Result<(), MapperError> {
        Err(MapperError::Io(io::ErrorKind::Unsupported.into()))
    }

    fn counters(&self) -> Option<Counters> {
        None
    }

    fn is_gone(&self) -> bool {
        self.handle.is_gone()
    }

    fn remove_when_closed(&self) {
        if self.is_gone() {
            // `losetup -d` leaves the name behind.
            if BareLoop::at(&self.path()).is_none() {
                let _ = std::fs::remove_file(self.path());
            }
        } else if let Err(error) = Change::Release(self.handle).apply() {
            tracing::warn!(device = self.name, %error, "cannot remove a device of an attached image");
        }
    }
}
