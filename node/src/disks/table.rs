//! The list of the attached disks of a mount. `commands::attach` changes it.

use crate::disks::attached_disk::AttachedDisk;
use crate::disks::loan::Lender;
use luna_format::Ino;
use luna_lun::Claim;
use luna_lun::mapper::{Number, left};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

#[derive(Default)]
pub(crate) struct Table {
    pub(crate) disks: BTreeMap<Ino, Arc<AttachedDisk>>,
    pub(crate) is_watched: bool,
    /// The file system was unmounted.
    pub(crate) is_closed: bool,
}

/// The attached disks of one mount.
pub(crate) struct AttachedDisks {
    /// Held while a disk is added or removed. This takes long, so `table` is free meanwhile.
    pub(crate) changes: Mutex<()>,
    pub(crate) table: Mutex<Table>,
    /// The claim of the LUN, if it is a disk of a SAN.
    pub(crate) lender: Option<Arc<Lender>>,
    /// `major:minor` of the file system.
    pub(crate) file_system: OnceLock<String>,
}

impl AttachedDisks {
    pub(crate) fn new(claim: Option<Arc<Claim>>) -> Self {
        let lender = claim.filter(|claim| claim.is_of_san_disk()).map(Lender::new);
        Self { changes: Mutex::default(), table: Mutex::default(), lender, file_system: OnceLock::new() }
    }

    /// See [`left`].
    pub(crate) fn owner(&self) -> Number {
        self.lender.as_ref().map_or(left::owner_of_process(std::process::id()), |lender| lender.claim.device_number())
    }

    pub(crate) fn all(&self) -> Vec<(Ino, Arc<AttachedDisk>)> {
        self.table.lock().disks.iter().map(|(ino, disk)| (*ino, Arc::clone(disk))).collect()
    }

    /// Removes a disk that has ended from the list. The file may be attached again already.
    pub(crate) fn remove(&self, ino: Ino, ended: &Arc<AttachedDisk>) {
        let mut table = self.table.lock();
        if table.disks.get(&ino).is_some_and(|disk| Arc::ptr_eq(disk, ended)) {
            table.disks.remove(&ino);
        }
    }

    /// Whether requests of a device may reach the LUN past this process.
    pub(crate) fn use_lun(&self) -> bool {
        self.table.lock().disks.values().any(|disk| disk.uses_lun())
    }
}
