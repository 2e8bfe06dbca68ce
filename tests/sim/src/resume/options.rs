//! The settings of one run.

use luna_fs::metadata::rule::Rule;

/// The same options give exactly the same run.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The source of all random choices.
    pub seed: u64,
    /// A rule of the file system that all hosts switch off.
    pub mutant: Option<Rule>,
    /// Without it, the journal is written only on demand, so entries stay in the ring for longer.
    pub has_background_writeback: bool,
    /// A new daemon looks for the last membership record of the old one.
    pub checks_log: bool,
    /// A new daemon looks for the last heartbeat of the old one.
    pub checks_heartbeat: bool,
    /// Print all events.
    pub talk: bool,
}

impl Options {
    /// A run with all rules.
    pub fn of(seed: u64) -> Self {
        Self { seed, mutant: None, has_background_writeback: seed.is_multiple_of(2), checks_log: true, checks_heartbeat: true, talk: false }
    }
}
