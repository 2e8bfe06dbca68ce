//! The two devices that last as long as an attachment: the guest's device, and the *base* device, which maps the whole loop device.
//!
//! All other tables name the base device instead of the loop device. It keeps the loop device claimed, so no other process can claim it and make a
//! table fail. And loading or activating those tables takes no lock of the loop device, which may be held by a process that is waiting for its I/O.

use crate::disks::bare_device::BareDevice;
use crate::disks::device_helper::Change;
use crate::disks::device_name::Identity;
use crate::disks::error::AttachError;
use crate::disks::route::Bypass;
use luna_sys::mapper::{self, Device, MappedDevice, MapperError, Segment, Table};
use std::path::PathBuf;
use std::sync::Arc;

/// The device that a guest opens.
pub(crate) enum GuestDevice {
    Mapped { top: Arc<MappedDevice>, base: BaseDevice },
    Bare(Arc<BareDevice>),
}

impl GuestDevice {
    /// Creates the device on the loop path. Returns it with the bypass that it allows.
    pub(super) fn create(identity: &Identity, loop_segment: Segment, bypass_writes: bool) -> Result<(Self, Bypass), AttachError> {
        if mapper::is_missing() {
            let device = BareDevice::create(identity.bare_name()?, loop_segment.device, identity.owner)?;
            return Ok((Self::Bare(Arc::new(device)), Bypass::Nothing));
        }
        let name = identity.mapped_name()?;
        let id = identity.new_id();
        let base = BaseDevice::create(&name, &id, loop_segment, !bypass_writes)?;
        let wanted = if bypass_writes { Bypass::ReadsAndWrites } else { Bypass::Reads };
        let (top, bypass) =
            create_top(&name, &id, base.segment(loop_segment.sectors), wanted).inspect_err(|_| base.device.remove_when_closed())?;
        Ok((Self::Mapped { top, base }, bypass))
    }

    pub(super) fn top(&self) -> Arc<dyn Device> {
        match self {
            Self::Mapped { top, .. } => Arc::clone(top) as _,
            Self::Bare(device) => Arc::clone(device) as _,
        }
    }

    pub(crate) fn path(&self) -> PathBuf {
        match self {
            Self::Mapped { top, .. } => top.path(),
            Self::Bare(device) => device.path(),
        }
    }

    pub(crate) fn is_bare(&self) -> bool {
        matches!(self, Self::Bare(_))
    }

    pub(crate) fn is_gone(&self) -> bool {
        self.top().is_gone()
    }

    /// Whether the device is known to be open. Of a bare one, only [`Self::remove`] can tell.
    pub(crate) fn is_open(&self) -> bool {
        matches!(self, Self::Mapped { top, .. } if top.is_open())
    }

    pub(crate) fn may_be_open(&self) -> bool {
        self.is_bare() || self.is_open()
    }

    /// Fails with `EBUSY` if the device is open.
    pub(super) fn remove(&self) -> std::io::Result<()> {
        match self {
            Self::Mapped { top, .. } => top.remove(),
            Self::Bare(device) => Change::Remove(device.handle).apply(),
        }
    }

    /// Makes buffered reads see what other hosts have written so far. May wait for the device's I/O.
    pub(crate) fn drop_page_cache(&self) -> Result<(), AttachError> {
        let dropped = if self.may_be_open() { Change::DropPageCache(self.path()).apply() } else { Ok(()) };
        dropped.map_err(|cause| AttachError::Io { action: "drop the page cache of", path: self.path(), cause })
    }
}

/// The device through which all I/O on the loop path passes.
pub(crate) struct BaseDevice {
    pub(super) device: MappedDevice,
    pub(super) has_discard: bool,
}

impl BaseDevice {
    /// Without `has_discard`, no device above this one offers discard.
    fn create(name: &str, id: &str, loop_segment: Segment, has_discard: bool) -> Result<Self, MapperError> {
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
fn create_top(name: &str, id: &str, base: Segment, wanted: Bypass) -> Result<(Arc<MappedDevice>, Bypass), MapperError> {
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
