//! The settings of automatic defragmentation, and what a mount remembers about it.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

/// The thresholds of defragmentation in place. Those for free space are in [`luna_format::pressure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DefragPolicy {
    /// The time from an image's first copy-on-write on this host to its first pass. It is short, so that VMs that migrate often get one too.
    pub(crate) first_delay: Duration,
    /// The time between two passes over an image.
    pub(crate) interval: Duration,
    /// A pass ends once it has copied this much of the image's allocated blocks.
    pub(crate) max_percent: u64,
    /// A window of which less than half is at home is rewritten if it has this many seeks.
    pub(crate) min_seeks_for_rewrite: usize,
}

impl Default for DefragPolicy {
    fn default() -> Self {
        Self { first_delay: Duration::from_hours(4), interval: Duration::from_hours(24), max_percent: 2, min_seeks_for_rewrite: 16 }
    }
}

#[derive(Debug, Default)]
pub(crate) struct DefragState {
    pub(super) policy: Mutex<DefragPolicy>,
    pub(super) is_disabled: AtomicBool,
    pub(super) is_running: AtomicBool,
    /// What the passes that are running may still copy.
    pub(super) backlog_blocks: AtomicU64,
    pub(super) moved_blocks: AtomicU64,
}
