//! The maps of a volume over two LUNs, and what each host knows about them. `two_luns` follows and changes them.

use luna_format::map::Map;
use luna_lun::span::Span;
use parking_lot::Mutex;
use std::sync::Arc;

/// The maps of a run.
pub(crate) struct Luns {
    /// The newest version that a record has made valid.
    pub(crate) valid: u64,
    /// By version, from 1.
    pub(super) maps: Arc<Mutex<Vec<Arc<Map>>>>,
}

/// What the stacks of a host know about the map.
#[derive(Debug, Default)]
pub(crate) struct MapView {
    pub(super) valid: u64,
    pub(super) last_evict: u64,
    pub(super) epoch: u64,
    pub(super) level: u32,
    pub(crate) has_late_member: bool,
    pub(super) has_failed_host: bool,
}

/// The LUNs of one process.
pub(crate) struct HostLuns {
    pub(super) span: Arc<Span>,
    pub(crate) state: Arc<Mutex<MapView>>,
    pub(super) announced: u64,
    pub(super) moves: bool,
}

impl HostLuns {
    /// For an error message.
    pub(crate) fn describe(&self) -> String {
        format!("{:?} {:?}", self.span, self.state.lock())
    }
}

impl Luns {
    pub(super) fn valid_map(&self) -> Option<Arc<Map>> {
        let index = self.valid.checked_sub(1)?;
        self.maps.lock().get(index as usize).cloned()
    }
}
