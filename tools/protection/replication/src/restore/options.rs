//! What a failover or a test may do.

use crate::list::At;
use std::path::PathBuf;

/// Which recovery point to restore, and what may be overridden for it.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The replica directory.
    pub dir: PathBuf,
    /// `None` selects the newest recovery point.
    pub at: Option<At>,
    /// Create test copies in this directory instead of failing over.
    pub into: Option<PathBuf>,
    /// Replace existing images, after taking a snapshot of each.
    pub replace: bool,
    /// Define the guests on this host after a failover.
    pub registers: bool,
    /// The test copy becomes a new VM with this name.
    pub new_name: Option<String>,
    /// Change nothing.
    pub is_dry_run: bool,
    /// The doubts about the set that are overridden.
    pub allows: Allowances,
    /// The checks of the planner that are overridden.
    pub overrides: luna_recovery::Overrides,
}

impl RestoreOptions {
    pub(super) fn is_test(&self) -> bool {
        self.into.is_some()
    }
}

/// What does not stop a restore.
#[derive(Clone, Copy, Debug, Default)]
pub struct Allowances {
    /// Newer data may exist.
    pub stale: bool,
    /// The set has never had some of the paths.
    pub new_paths: bool,
    /// Files are missing.
    pub incomplete: bool,
    /// The test directory has other files.
    pub other_files: bool,
    /// `set.json` is damaged.
    pub damaged_state: bool,
}
