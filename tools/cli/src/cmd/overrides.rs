//! The flags that turn off a check of the recovery planner.

use luna_recovery::Overrides;

/// The heading of such flags. Only the long help shows them, because each refusal names the flag that overrides it.
pub const OVERRIDES: &str = "Overrides";

/// For the commands that change a single image.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct ImageOverrides {
    /// Replace an image even if overlays build on it, which corrupts them
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    ignore_overlays: bool,
    /// Go on even if a guest has saved memory, which you must then discard before it starts
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    ignore_saved_memory: bool,
}

/// For the commands that recover whole VMs.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct VmOverrides {
    #[command(flatten)]
    image: ImageOverrides,
    /// Also replace the disks that other guests use
    #[arg(long, conflicts_with = "keep_shared", help_heading = OVERRIDES, hide_short_help = true)]
    overwrite_shared: bool,
    /// Leave the disks that other guests use as they are, even if they are not marked as shareable
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    keep_shared: bool,
}

impl From<ImageOverrides> for Overrides {
    fn from(flags: ImageOverrides) -> Self {
        Self { ignores_overlays: flags.ignore_overlays, ignores_saved_memory: flags.ignore_saved_memory, ..Self::default() }
    }
}

impl VmOverrides {
    /// `--force` includes `--ignore-overlays`.
    pub fn with_force(self, force: bool) -> Overrides {
        let ignores_overlays = force || self.image.ignore_overlays;
        Overrides { ignores_overlays, overwrites_shared: self.overwrite_shared, keeps_shared: self.keep_shared, ..self.image.into() }
    }
}
