//! `luna wreck`: damages one structure of a volume, to test that `luna fsck` finds and repairs it. Hidden in `--help`.
//!
//! Invariant: rejects a volume that a host has mounted or did not unmount.

use anyhow::{Result, bail};
use luna_client::manual::page;
use luna_fsck::check::{Code, Quick, quick};

/// Arguments of the hidden `luna wreck`.
#[derive(Debug, clap::Args)]
pub struct WreckArgs {
    #[arg(value_name = "LUN", help = super::LUN_HELP)]
    pub lun: String,
    /// The damage to cause: a code from docs/reference/fsck-codes.md
    pub code: String,
    /// Seed that selects the location to damage
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
    /// Confirm that this damages the volume
    #[arg(long)]
    pub yes: bool,
}

/// Runs the command.
pub fn run(args: &WreckArgs) -> Result<()> {
    let Some(code) = Code::ALL.iter().find(|c| c.as_str() == args.code) else {
        bail!("unknown code '{}'; {} lists them", args.code, page("reference/fsck-codes.md"));
    };
    if !args.yes {
        bail!("this damages the volume on {}; confirm with --yes", args.lun);
    }
    let lun = luna_exclusive::open_volume(&args.lun, &[])?;
    let (id, sb) = luna_label::superblock::read_superblock(&*lun.disk)?;
    if let Some(usage) = luna_exclusive::in_use(&*lun.disk, id, &sb)? {
        bail!("{} is {usage}; unmount it or let the repair finish first", args.lun);
    }
    if let Quick::InUse(_) = quick(&*lun.disk)? {
        bail!("{}: a host did not unmount; first mount and unmount the volume, or repair it", args.lun);
    }
    let text = luna_fsck::corrupt::run(lun.disk, *code, args.seed)?;
    println!("{code} {}: {text}", code.line());
    Ok(())
}
