//! The flags that turn off a check of a failover or a test.

use crate::cmd::overrides::VmOverrides;
use luna_recovery::Overrides;
use luna_replication::restore::Allowances;

/// One for each check, and `--force`.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct Checks {
    /// Fail over even if one of the sites may have newer data
    #[arg(long)]
    allow_stale: bool,
    /// Fail over even to paths that the set has never had, which may belong to another VM
    #[arg(long)]
    allow_new_paths: bool,
    /// Accept a recovery point that lacks files
    #[arg(long)]
    allow_incomplete: bool,
    /// Use a test directory even if it has other files
    #[arg(long)]
    allow_other_files: bool,
    /// Rebuild a damaged set.json, without knowing which site is the primary one
    #[arg(long)]
    allow_damaged_state: bool,
    #[command(flatten)]
    vm: VmOverrides,
    /// The same as all --allow options and --ignore-overlays
    #[arg(long)]
    force: bool,
}

impl Checks {
    pub(super) fn allowances(self) -> Allowances {
        Allowances {
            stale: self.force || self.allow_stale,
            new_paths: self.force || self.allow_new_paths,
            incomplete: self.force || self.allow_incomplete,
            other_files: self.force || self.allow_other_files,
            damaged_state: self.force || self.allow_damaged_state,
        }
    }

    pub(super) fn overrides(self) -> Overrides {
        self.vm.with_force(self.force)
    }
}
