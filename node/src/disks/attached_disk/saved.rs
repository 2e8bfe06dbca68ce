//! Passes an attached image to the successor of this process (`luna restart`). Its devices stay as they are.
//!
//! Invariant: only an image without a direct mapping is passed on, so all its I/O waits in the FUSE queue.

use super::{AttachedDisk, Resources};
use crate::disks::bare_device::BareDevice;
use crate::disks::error::AttachError;
use crate::disks::guest_device::{BaseDevice, GuestDevice};
use crate::disks::loop_path::LoopPath;
use crate::disks::route::Bypass;
use crate::disks::write_lock::{Holder, WriteLock};
use luna_format::Ino;
use luna_fs::mount::Fs;
use luna_sys::bare_loop::BareLoop;
use luna_sys::mapper::{Device, MappedDevice, Number, Segment};
use parking_lot::MutexGuard;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

#[derive(Clone, Deserialize, Serialize)]
struct SavedDevice {
    name: String,
    id: String,
    number: Number,
}

/// An attached image in the saved state.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct SavedDisk {
    pub(crate) ino: Ino,
    pub(crate) lock_owner: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lock_holder: Option<Holder>,
    path: String,
    device: SavedDevice,
    /// A bare device has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    base: Option<SavedDevice>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    bare: Option<BareLoop>,
    loop_device: Number,
    sectors: u64,
    bypass: Bypass,
    bypass_writes: bool,
}

/// The devices of an image do not change while this exists.
pub(crate) struct HeldDisk<'a> {
    _resources: MutexGuard<'a, Resources>,
    pub(crate) saved: SavedDisk,
}

impl SavedDevice {
    fn of(device: &MappedDevice) -> Self {
        Self { name: device.name().to_owned(), id: device.id().unwrap_or_default().to_owned(), number: device.number() }
    }

    fn restore(&self) -> MappedDevice {
        MappedDevice::inherit(&self.name, &self.id, self.number)
    }
}

impl AttachedDisk {
    /// Moves the image to the loop path, and keeps it there.
    pub(crate) fn hold(&self, ino: Ino) -> Result<HeldDisk<'_>, AttachError> {
        let mut resources = self.lock_with_timeout()?;
        // This gives up if I/O is stuck, whereas `interrupt` alone would hold up the guest.
        self.unmap(false)?;
        self.interrupt(&mut resources)?;
        let segment = resources.loop_path.as_ref().ok_or(AttachError::Detaching)?.segment;
        let (device, base, bare) = match &self.device {
            GuestDevice::Mapped { top, base } => (SavedDevice::of(top), Some(SavedDevice::of(&base.device)), None),
            GuestDevice::Bare(bare) => {
                let device = SavedDevice { name: bare.name.clone(), id: String::new(), number: bare.number() };
                (device, None, Some(bare.handle))
            }
        };
        let saved = SavedDisk {
            ino,
            lock_owner: self.write_lock.owner(),
            path: self.path.clone(),
            lock_holder: self.write_lock.holder(),
            device,
            base,
            bare,
            loop_device: segment.device,
            sectors: self.bytes() / 512,
            bypass: self.route.bypass(),
            bypass_writes: self.bypasses_writes(),
        };
        Ok(HeldDisk { _resources: resources, saved })
    }
}

impl SavedDisk {
    /// Changes nothing in the kernel, and never waits.
    pub(crate) fn restore(&self, fs: &Arc<Fs>) -> Result<AttachedDisk, AttachError> {
        let (file, attached) =
            fs.restore_attachment(self.ino).map_err(|cause| AttachError::Image { action: "open", path: self.path.clone(), cause })?;
        let device = match (self.bare, &self.base) {
            (None, None) => return Err(AttachError::NotAttached),
            (Some(handle), _) => GuestDevice::Bare(Arc::new(BareDevice { name: self.device.name.clone(), handle })),
            (None, Some(base)) => GuestDevice::Mapped {
                top: Arc::new(self.device.restore()),
                base: BaseDevice { device: base.restore(), has_discard: !self.bypass_writes },
            },
        };
        let loop_path = LoopPath::unopened(Segment { sectors: self.sectors, device: self.loop_device, offset: 0 });
        let disk = AttachedDisk::with_devices(&self.path, device, self.bypass, loop_path, Some(file), attached);
        disk.write_lock.keep(self.lock_owner.map(|owner| WriteLock::inherit(&fs.posix, self.ino, owner, self.lock_holder.clone())))?;
        Ok(disk)
    }
}
