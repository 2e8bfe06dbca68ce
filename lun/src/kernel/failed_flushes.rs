//! Tells an open LUN whether any flush has failed since it was opened, including flushes sent through other handles in this process.

use crate::refused::{Refused, refused_flushes};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// One handle's view of the failed flushes of a LUN. The default value shares its count with no other handle.
#[derive(Default)]
pub(super) struct FailedFlushes {
    pub(super) shared: Arc<Refused>,
    count_at_open: u64,
}

impl FailedFlushes {
    pub(super) fn of(lun: &Path) -> Self {
        let shared = refused_flushes(lun);
        let count_at_open = shared.count.load(Ordering::SeqCst);
        Self { shared, count_at_open }
    }

    pub(super) fn record(&self) {
        self.shared.count.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn any_since_open(&self) -> bool {
        self.shared.count.load(Ordering::SeqCst) != self.count_at_open
    }
}
