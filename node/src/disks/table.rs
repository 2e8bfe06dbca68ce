//! The table of a mount's attached images. `commands::attach` adds and removes entries.

use crate::disks::attached_disk::AttachedDisk;
use crate::disks::doorbell::Doorbell;
use luna_format::{Ino, VolumeId};
use luna_sys::mapper::{Number, stale};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::File;
use std::sync::{Arc, OnceLock};

#[derive(Default)]
pub(crate) struct Table {
    pub(crate) disks: BTreeMap<Ino, Arc<AttachedDisk>>,
    /// The watcher thread is running.
    pub(crate) is_watched: bool,
    /// The file system was unmounted.
    pub(crate) is_closed: bool,
}

/// The start of the IDs of a volume's devices.
pub(crate) fn id_prefix(volume: VolumeId) -> String {
    hex::encode(volume)
}

/// Removes the devices that a killed daemon has left of this volume. Those that could reach a LUN were already stopped when it was claimed.
pub(crate) fn remove_stale_devices(volume: VolumeId) {
    if let Err(error) = stale::stop_all_of_volume(&id_prefix(volume)) {
        tracing::warn!(%error, "cannot remove the devices of a previous mount");
    }
}

/// The attached images of one mount.
#[derive(Default)]
pub(crate) struct AttachedDisks {
    /// Held while an image is being attached. That is slow, so it is a separate lock from `table`.
    pub(crate) changes: Mutex<()>,
    pub(crate) table: Mutex<Table>,
    /// Keeps the mount point busy. It is locked before `table`.
    mount_point: Mutex<Option<File>>,
    /// Wakes the watcher thread. Created with the first attachment.
    pub(crate) doorbell: OnceLock<Arc<Doorbell>>,
    /// The `major:minor` of the FUSE mount.
    pub(crate) file_system: OnceLock<String>,
    /// Set in a successor, whose devices belong to the process that has mounted the volume.
    pub(crate) inherited_owner: OnceLock<Number>,
}

impl AttachedDisks {
    /// The owner in the IDs of the devices; see [`stale`].
    pub(crate) fn owner(&self) -> Number {
        self.inherited_owner.get().copied().unwrap_or_else(|| stale::owner_of_process(std::process::id()))
    }

    /// Makes the watcher thread look at all images now.
    pub(crate) fn wake_watcher(&self) {
        self.doorbell.get().into_iter().for_each(|doorbell| doorbell.ring());
    }

    pub(crate) fn get(&self, ino: Ino) -> Option<Arc<AttachedDisk>> {
        self.table.lock().disks.get(&ino).cloned()
    }

    pub(crate) fn all(&self) -> Vec<(Ino, Arc<AttachedDisk>)> {
        self.table.lock().disks.iter().map(|(ino, disk)| (*ino, Arc::clone(disk))).collect()
    }

    /// Removes the entry of a detached image, unless the image has been attached again in the meantime.
    pub(crate) fn remove(&self, ino: Ino, detached: &Arc<AttachedDisk>) {
        let mut table = self.table.lock();
        if table.disks.get(&ino).is_some_and(|disk| Arc::ptr_eq(disk, detached)) {
            table.disks.remove(&ino);
        }
        drop(table);
        // `luna umount` unmounts as soon as the last image is detached.
        self.keep_busy(true, || None);
        self.wake_watcher();
    }

    /// Keeps the mount point open while that `is_wanted` and any image is attached.
    pub(crate) fn keep_busy(&self, is_wanted: bool, open: impl FnOnce() -> Option<File>) {
        let mut mount_point = self.mount_point.lock();
        let has_disks = !self.table.lock().disks.is_empty();
        *mount_point = if is_wanted && has_disks { mount_point.take().or_else(open) } else { None };
    }

    /// Whether I/O to any attached image may reach the LUN without passing through the daemon.
    pub(crate) fn use_lun(&self) -> bool {
        self.table.lock().disks.values().any(|disk| disk.uses_lun())
    }
}
