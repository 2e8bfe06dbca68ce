//! The signs that a LUN has lost its write cache, for all openings of it in this process: refused flushes, and the instance of its server.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};

/// The flushes that a device has refused since this process began.
#[derive(Default)]
pub(crate) struct Refused {
    pub(crate) count: AtomicU64,
    /// Shared by those who find out whether the device has refused their flush.
    pub(crate) open_questions: RwLock<()>,
    /// See [`server_instance`].
    pub(crate) instance: Mutex<Option<String>>,
    /// See [`is_export_read_only`].
    pub(crate) is_read_only: AtomicBool,
}

static REFUSED: Mutex<BTreeMap<PathBuf, Arc<Refused>>> = Mutex::new(BTreeMap::new());

/// The flushes that a LUN has refused since this process began, for all openings of it.
pub(crate) fn refused_flushes(lun: &Path) -> Arc<Refused> {
    Arc::clone(REFUSED.lock().entry(lun.to_owned()).or_default())
}

/// Whether any LUN has refused a flush of this process.
pub fn has_refused_flush() -> bool {
    REFUSED.lock().values().any(|refused| refused.count.load(Ordering::SeqCst) > 0)
}

/// The instance token that `luna serve` has last offered at this address. It changes when the server may have lost its cache.
pub fn server_instance(address: &str) -> Option<String> {
    refused_flushes(Path::new(address)).instance.lock().clone()
}

/// Whether the NBD server at this address has offered only a read-only export when a writer last reached it.
pub fn is_export_read_only(address: &str) -> bool {
    refused_flushes(Path::new(address)).is_read_only.load(Ordering::Relaxed)
}
