//! `luna trim`: discards the free blocks of a volume. The daemon does the work step by step (`fs/src/volume/trim.rs`), so this command
//! can be interrupted at any time.

use crate::escape::escaped;
use crate::{control, lun_check::require_lun, mounts, size::human};
use anyhow::Result;
use clap::Args;
use luna_control::{Command, reply::Trimmed};
use serde_json::json;
use std::{path::PathBuf, time::Duration};

/// Arguments of `luna trim`.
#[derive(Debug, Args)]
#[command(after_help = "A thin-provisioned LUN keeps the blocks of files that were deleted on a mount without the discard option, and \
of any data that it held before the volume was created. This command discards those blocks. Run it on one host; VMs keep running.

Examples:
  luna trim /srv/vms")]
pub struct TrimArgs {
    /// Mount point of the volume [default: the only Luna mount on this host]
    pub dir: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Time limit for a step. It may wait for the recovery of a failed host.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs the command.
pub fn run(args: &TrimArgs) -> Result<()> {
    let mount = mounts::chosen(args.dir.as_deref())?;
    let _lun = require_lun(&mount, None)?;
    let bar = indicatif::ProgressBar::new(1).with_style(super::bar_style("trimming"));
    let mut bytes = 0;
    let mut position = Some((0, 0));
    while let Some((group, segment)) = position {
        let done = control::ask_recent::<Trimmed>(&mount.dir, &Command::Trim { group, segment }, STEP_TIMEOUT)?;
        bytes += done.bytes;
        bar.set_length(done.groups);
        bar.set_position(done.next.map_or(0, |(group, _)| group));
        position = done.next;
    }
    bar.finish_and_clear();
    if args.json {
        println!("{}", json!({ "free_bytes": bytes }));
    } else {
        println!("{}: {} trimmed", escaped(&mount.dir), human(bytes));
    }
    Ok(())
}
