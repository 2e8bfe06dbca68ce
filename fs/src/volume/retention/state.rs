//! What a mount remembers about the retention of deleted images.

use super::inventory::Inventory;
use luna_dlm::Hold;
use luna_format::Ino;
use luna_lun::{Turn, Waiter};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

/// This host has freed a clone, and the blocks of its deleted origin are being handed over to another image.
#[derive(Default)]
pub(super) struct HandOverWait {
    /// Tells the other hosts that space is coming. `None` if another host was telling them already.
    pub(super) hold: Option<Hold>,
    /// The deleted origins that are not handed over yet, and the heirs that have not swept yet.
    pub(super) versions: BTreeSet<Ino>,
    pub(super) since: Duration,
}

/// One operation's search for space among the retained images.
#[derive(Debug, Default)]
pub(crate) struct Shortage {
    /// The value of [`RetentionState::changes`] when the operation last looked for space.
    pub(crate) seen_changes: u64,
    /// No image is freed for this operation.
    pub(crate) is_optional: bool,
    /// How often it has looked again since it last freed an image.
    pub(crate) rechecks: u32,
}

/// Why blocks are wanted, which decides what retained images may be freed for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Every block that is gained helps.
    Headroom,
    /// All of them must be certain.
    Request,
    /// All of them must be possible, because a failure would pause a VM.
    GuestWrite,
}

/// The state of [`super::Retention`].
pub(crate) struct RetentionState {
    /// How long images are retained; zero if they are not. `None` until the cluster has told this host, and nothing expires until then.
    pub(super) period: Mutex<Option<Duration>>,
    pub(super) inventory: Mutex<Inventory>,
    /// When the orphan directories of all slots were last read.
    pub(super) refreshed_at: Mutex<Option<Duration>>,
    /// Taken by the one thread that frees an image for its space.
    pub(super) freeing: Turn<()>,
    /// Increases whenever an image was freed for its space, or may have been by another host.
    pub(super) changes: AtomicU64,
    pub(super) hand_over: Mutex<Option<HandOverWait>>,
    /// The first and the last time that an operation has met a pending hand-over during the latest shortage.
    pub(super) stall: Mutex<Option<Range<Duration>>>,
    /// The free blocks at the last background round.
    pub(super) last_free_blocks: AtomicU64,
    /// A background round is queued or running.
    pub(super) has_round: AtomicBool,
}

impl RetentionState {
    pub(crate) fn new(waiter: Option<Waiter>) -> Self {
        Self {
            period: Mutex::default(),
            inventory: Mutex::default(),
            refreshed_at: Mutex::default(),
            freeing: Turn::new((), waiter),
            changes: AtomicU64::new(0),
            hand_over: Mutex::default(),
            stall: Mutex::default(),
            last_free_blocks: AtomicU64::new(0),
            has_round: AtomicBool::new(false),
        }
    }
}
