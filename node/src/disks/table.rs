//! The table of a mount's attached images. `commands::attach` adds and removes entries.

use crate::disks::attached_disk::AttachedDisk;
use crate::disks::loan::Lender;
use luna_format::Ino;
use luna_lun::Claim;
use luna_lun::mapper::{Number, stale};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

#[derive(Default)]
pub(crate) struct Table {
    pub(crate) disks: BTreeMap<Ino, Arc<AttachedDisk>>,
    /// The watcher thread is running.
    pub(crate) is_watched: bool,
    /// The file system was unmounted.
    pub(crate) is_closed: bool,
}

/// The attached images of one mount.
pub(crate) struct AttachedDisks {
    /// Held while an image is being attached. That is slow, so it is a separate lock from `table`.
    pub(crate) changes: Mutex<()>,
    pub(crate) table: Mutex<Table>,
    /// The claim on the LUN, if the LUN is a SAN device.
    pub(crate) lender: Option<Arc<Lender>>,
    /// The `major:minor` of the FUSE mount.
    pub(crate) file_system: OnceLock<String>,
}

impl AttachedDisks {
    pub(crate) fn new(claim: Option<Arc<Claim>>) -> Self {
        let lender = claim.filter(|claim| claim.is_of_san_disk()).map(Lender::new);
        Self { changes: Mutex::default(), table: Mutex::default(), lender, file_system: OnceLock::new() }
    }

    /// The owner that is recorded in the IDs of this mount's devices; see [`stale`].
    pub(crate) fn owner(&self) -> Number {
        self.lender.as_ref().map_or(stale::owner_of_process(std::process::id()), |lender| lender.claim.device_number())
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
    }

    /// Whether I/O to any attached image may reach the LUN without passing through the daemon.
    pub(crate) fn use_lun(&self) -> bool {
        self.table.lock().disks.values().any(|disk| disk.uses_lun())
    }
}
