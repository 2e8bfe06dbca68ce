//! A handle to the LUN that can be reopened, as is necessary after an NBD server restarts.
//!
//! The handle has no registration and no lease, so every I/O error reaches the check that caused it.

use luna_lun::{Disk, Lun, LunError, LunSpec, OpenOptions, Result};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

pub(crate) struct Link {
    pub(crate) spec: LunSpec,
    options: OpenOptions,
    lun: Mutex<Lun>,
}

/// The options with which a mount opens a LUN. `has_queue` adds the connections for file data.
pub(crate) fn options(has_queue: bool) -> OpenOptions {
    OpenOptions { need_multi_conn: true, disk_only: !has_queue, reconnect: Duration::from_secs(2), ..OpenOptions::default() }
}

/// Whether the error is a reservation conflict, which means that the path is not registered.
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

    /// Reconnects after an error. A block device stays open, because its name may refer to another device by now.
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
