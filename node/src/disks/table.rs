//! The list of the attached disks of a mount. `commands::attach` changes it, and has its invariants.

use crate::disks::attached_disk::AttachedDisk;
use luna_control::status;
use luna_format::Ino;
use luna_lun::Claim;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;

#[derive(Default)]
pub(crate) struct Table {
    pub(crate) disks: BTreeMap<Ino, Arc<AttachedDisk>>,
    pub(crate) is_watched: bool,
    /// The kernel may already write to a device that is not in `disks` yet.
    pub(crate) is_creating: bool,
    /// Another program has opened the LUN exclusively.
    pub(crate) is_lost: bool,
    /// The file system was unmounted.
    pub(crate) is_closed: bool,
    /// The mount point, open while a program has a disk open: an unmount fails with EBUSY.
    pub(crate) mount_point: Option<File>,
    /// `major:minor` of the file system.
    pub(crate) file_system: String,
}

impl Table {
    pub(crate) fn may_write(&self) -> bool {
        self.is_creating || self.disks.values().any(|disk| disk.may_write())
    }
}

/// The attached disks of one mount.
pub(crate) struct AttachedDisks {
    /// Held while a disk is added or removed. This takes long, so `table` is free meanwhile.
    pub(crate) changes: Mutex<()>,
    pub(crate) table: Mutex<Table>,
    /// The claim of the LUN, if it is a file or a device.
    pub(crate) claim: Option<Arc<Claim>>,
}

impl AttachedDisks {
    pub(crate) fn new(claim: Option<Arc<Claim>>) -> Self {
        Self { changes: Mutex::default(), table: Mutex::default(), claim }
    }

    pub(crate) fn all(&self) -> Vec<Arc<AttachedDisk>> {
        self.table.lock().disks.values().map(Arc::clone).collect()
    }

    pub(crate) fn with_inodes(&self) -> Vec<(Ino, Arc<AttachedDisk>)> {
        self.table.lock().disks.iter().map(|(ino, disk)| (*ino, Arc::clone(disk))).collect()
    }

    /// Whether a disk is attached, or is being attached.
    pub(crate) fn has_any(&self) -> bool {
        let table = self.table.lock();
        table.is_creating || !table.disks.is_empty()
    }

    /// Whether requests of a device may reach the LUN.
    pub(crate) fn may_write(&self) -> bool {
        self.table.lock().may_write()
    }

    /// The disks for `luna status`.
    pub(crate) fn status(&self) -> Vec<status::AttachedDisk> {
        let show = |disk: &Arc<AttachedDisk>| {
            let (state, bytes) = disk.state();
            status::AttachedDisk { file: disk.path.clone(), device: disk.device.path().display().to_string(), state: state.into(), bytes }
        };
        self.all().iter().map(show).collect()
    }
}
