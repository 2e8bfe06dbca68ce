//! What a mount remembers about its background job for defragmentation.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

#[derive(Debug, Default)]
pub(super) struct AutoDefrag {
    pub(super) is_running: AtomicBool,
    /// When attached images get their next turn, as time of the volume's monotonic clock.
    pub(super) attached_due: Mutex<Duration>,
    pub(super) moved_blocks: AtomicU64,
}
