//! The flags that turn off a check of a failover or a test.

use crate::cmd::overrides::{OVERRIDES, VmOverrides};
use luna_recovery::Overrides;
use luna_replication::restore::Allowances;

/// One for each check, and `--force`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Checks {
    /// Fail over even if one of the sites may have newer data
    ///
    /// That is the case if the recovery point is this site's own, or if the other site has taken over and none of its data has arrived.
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    allow_stale: bool,
    /// Fail over even to paths that the set has never had, which may belong to another VM
    ///
    /// That is the case if an image is in a new directory, or in the place of a file that has not belonged to the set.
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    allow_new_paths: bool,
    /// Accept a recovery point that lacks files, even if it has lost all disks
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    allow_incomplete: bool,
    /// Use a test directory even if it has other files
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    allow_other_files: bool,
    /// Rebuild a damaged set.json, without knowing which site is the primary one
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    allow_damaged_state: bool,
    #[command(flatten)]
    vm: VmOverrides,
    /// The same as all --allow options and --ignore-overlays
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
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
