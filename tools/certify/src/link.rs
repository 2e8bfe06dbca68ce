//! An opening of the LUN that can be replaced: after a restart, an NBD server must be opened again.
//!
//! It has no registration and no lease, so each error of the LUN reaches the check that has caused it.

use luna_lun::{Disk, Lun, LunError, LunSpec, OpenOptions, Result};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

pub(crate) struct Link {
    pub(crate) spec: LunSpec,
    options: OpenOptions,
    lun: Mutex<Lun>,
}

/// As a mount opens a LUN. `has_queue`: with connections for file data.
pub(crate) fn options(has_queue: bool) -> OpenOptions {
    OpenOptions { need_multi_conn: true, disk_only: !has_queue, reconnect: Duration::from_secs(2), ..OpenOptions::default() }
}

/// Whether the LUN has refused a write because this path has no key.
pub(crate) fn is_conflict(error: &LunError) -> bool {
    matches!(error, LunError::Refused(_)) || error.errno() == libc::EBADE
}

impl Link {
    pub(crate) fn open(spec: &LunSpec, has_queue: bool) -> Result<Self> {
        let options = options(has_queue);
        Ok(Self { spec: spec.clone(), lun: Mutex::new(luna_lun::open(spec, &options)?), options })
    }

    pub(crate) fn lun(&self) -> Lun {
        self.lun.lock().clone()
    }

    pub(crate) fn disk(&self) -> Arc<dyn Disk> {
        self.lun().disk
    }

    /// Call it after an error. A device stays open: its name may lead to another one by now.
    pub(crate) fn reopen(&self) {
        if matches!(self.spec, LunSpec::Path(_)) {
            return;
        }
        if let Ok(lun) = luna_lun::open(&self.spec, &self.options)
            && crate::mark::is_set(&*lun.disk).is_ok()
        {
            let _old = std::mem::replace(&mut *self.lun.lock(), lun);
        }
    }
}
