//! Counts the flushes that each LUN has refused, for all openings of it in this process.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::{Mutex, RwLock};

/// The flushes that a device has refused since this process began.
#[derive(Default)]
pub(crate) struct Refused {
    pub(crate) count: AtomicU64,
    /// Shared by those who find out whether the device has refused their flush.
    pub(crate) open_questions: RwLock<()>,
}

static REFUSED: Mutex<BTreeMap<PathBuf, Arc<Refused>>> = Mutex::new(BTreeMap::new());

/// The flushes that a LUN has refused since this process began, for all openings of it.
pub(crate) fn refused_flushes(lun: &Path) -> Arc<Refused> {
    Arc::clone(REFUSED.lock().entry(lun.to_owned()).or_default())
}
