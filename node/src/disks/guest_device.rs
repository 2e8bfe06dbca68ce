//! The two devices that last as long as an attachment: the guest's device, and the *base* device, which maps the whole loop device.
//!
//! All other tables name the base device instead of the loop device. It keeps the loop device claimed, so no other process can claim it and make a
//! table fail. And loading or activating those tables takes no lock of the loop device, which may be held by a process that is waiting for its I/O.

use crate::disks::route::Bypass;
use luna_lun::mapper::{Device, MappedDevice, MapperError, Segment, Table};
use std::sync::Arc;

/// The device through which all I/O on the loop path passes.
pub(super) struct BaseDevice {
    pub(super) device: MappedDevice,
    pub(super) has_discard: bool,
}

impl BaseDevice {
    /// Without `has_discard`, no device above this one offers discard.
    pub(super) fn create(name: &str, id: &str, loop_segment: Segment, has_discard: bool) -> Result<Self, MapperError> {
        let device = MappedDevice::create(
            &format!("{name}.{:x}-base", luna_lun::boottime_ms()),
            &format!("{id}-base"),
            &Table::Linear(vec![loop_segment]),
        )?;
        let base = Self { device, has_discard };
        base.limit_discard().inspect_err(|_| base.device.remove_when_closed())?;
        Ok(base)
    }

    fn limit_discard(&self) -> Result<(), MapperError> {
        if self.has_discard { Ok(()) } else { self.device.disable_discard() }
    }

    /// The first `sectors` of the device.
    pub(super) fn segment(&self, sectors: u64) -> Segment {
        Segment { sectors, device: self.device.number(), offset: 0 }
    }

    /// Switches to a loop device on the same image, and resumes the device if it was suspended.
    pub(super) fn switch_to(&self, loop_segment: Segment) -> Result<(), MapperError> {
        self.device.swap(&Table::Linear(vec![loop_segment]))?;
        self.limit_discard()
    }
}

/// Creates the guest's device on the loop path. Returns it with the bypass that it allows, which is `wanted` unless the kernel lacks `dm-delay`.
pub(super) fn create(name: &str, id: &str, base: Segment, wanted: Bypass) -> Result<(Arc<MappedDevice>, Bypass), MapperError> {
    let create = |id: &str, bypass: Bypass| MappedDevice::create(name, id, &bypass.loop_table(base)).map(|device| (device, bypass));
    let (device, bypass) = match create(id, wanted) {
        Err(MapperError::TableLoad { cause, .. }) if cause.raw_os_error() == Some(libc::EINVAL) => {
            create(&format!("{id}-0"), Bypass::Nothing)?
        }
        created => created?,
    };
    device.make_node().inspect_err(|_| device.remove_when_closed())?;
    Ok((Arc::new(device), bypass))
}
