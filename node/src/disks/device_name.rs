//! Chooses the name of an attached image's device. It depends only on the image, because a migrating VM must find its disk under the same name
//! on every host.
//!
//! Invariant: a device that a dead daemon has left gives up its name even while it is open, but only once all its I/O fails.

use crate::disks::device_helper::Change;
use crate::disks::error::AttachError;
use luna_format::Ino;
use luna_sys::bare_loop::{self, BareLoop};
use luna_sys::mapper::{MappedDevice, MapperError, Number, stale};
use std::sync::Arc;

/// Whose device is being created.
pub(crate) struct Identity {
    /// The volume's UUID in hexadecimal digits.
    pub(crate) volume: String,
    pub(crate) ino: Ino,
    pub(crate) owner: Number,
}

impl Identity {
    /// Each attachment gets a new UUID, so that a late operation cannot hit the device of a later attachment.
    pub(super) fn new_id(&self) -> String {
        let (start_time, pid) = self.owner;
        format!("{}-{}-{start_time}-{pid}-{:x}", self.volume, self.ino, luna_lun::boottime_ms())
    }

    /// A free name for a device-mapper device.
    pub(super) fn mapped_name(&self) -> Result<String, AttachError> {
        self.first_name(|name| {
            let Some(other) = MappedDevice::find(name).map_err(MapperError::Io)? else { return self.free_link(name) };
            let id = other.id().filter(|id| id.starts_with(&format!("{}-{}-", self.volume, self.ino)));
            let id = id.ok_or_else(|| AttachError::NameTaken(name.to_owned()))?;
            let is_stale = stale::owner(id).is_some_and(|owner| self.is_stale(owner));
            if is_stale && other.remove().is_err() {
                let other = Arc::new(other);
                stale::stop(&other)?;
                other.retire().map_err(|cause| AttachError::StaleDevice { device: other.path(), cause })?;
            }
            Ok(is_stale)
        })
    }

    /// A free name for a bare loop device.
    pub(super) fn bare_name(&self) -> Result<String, AttachError> {
        self.first_name(|name| {
            if BareLoop::at(&bare_loop::link(name)).is_none() {
                let _ = std::fs::remove_file(bare_loop::link(name));
            }
            self.free_link(name)
        })
    }

    /// Returns `false` if a bare loop device of a running daemon has the name.
    fn free_link(&self, name: &str) -> Result<bool, AttachError> {
        let device = bare_loop::link(name);
        let Some(other) = BareLoop::at(&device) else { return Ok(true) };
        let is_stale = self.is_stale(other.owner());
        if is_stale {
            Change::Release(other).apply().map_err(|cause| AttachError::StaleDevice { device, cause })?;
        }
        Ok(is_stale)
    }

    fn is_stale(&self, owner: Number) -> bool {
        owner == self.owner || stale::has_exited(owner)
    }

    /// If the volume is mounted twice on this host, both mounts may attach the image. The later one gets a numbered name.
    fn first_name(&self, try_to_free: impl Fn(&str) -> Result<bool, AttachError>) -> Result<String, AttachError> {
        let plain = format!("luna-{}-{}", &self.volume[..8], self.ino);
        let mut name = plain.clone();
        let mut number = 1;
        while !try_to_free(&name)? {
            number += 1;
            name = format!("{plain}-{number}");
        }
        Ok(name)
    }
}
