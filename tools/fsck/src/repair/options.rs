//! What the caller allows a repair to do.

use crate::check::Progress;

/// Which repairs are allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// Repair only if every repair is without loss and without a choice (`fsck -p`). Otherwise change nothing.
    Safe,
    /// Make all repairs (`fsck -y`).
    All,
}

/// Options of a repair.
#[derive(Clone, Copy)]
pub struct RepairOptions<'a> {
    /// Which repairs are allowed.
    pub level: Level,
    /// Current time in nanoseconds since 1970, for a new `lost+found`.
    pub now_ns: i64,
    /// See [`crate::check::CheckOptions::is_clustered`].
    pub is_clustered: bool,
    /// Called when the repair makes progress.
    pub progress: Option<&'a dyn Fn(Progress)>,
}
