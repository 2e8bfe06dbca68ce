//! `luna trim`: discards the free blocks of a volume. The daemon does the work step by step (`fs/src/volume/trim.rs`), so this command
//! can be interrupted at any time.

use crate::output::print_json;
use crate::output::terminal::bar_style;
use anyhow::Result;
use clap::Args;
use luna_client::escape::escaped;
use luna_client::lun_check::require_lun;
use luna_client::size::human;
use luna_client::{daemon, mounts};
use luna_control::{Command, reply::Trimmed};
use serde::Serialize;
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
const STEP_TIMEOUT: Duration = Duration::from_mins(10);

/// The output of `--json`.
#[derive(Serialize)]
struct TrimJson {
    free_bytes: u64,
}

/// Runs the command.
pub fn run(args: &TrimArgs) -> Result<()> {
    let mount = mounts::chosen(args.dir.as_deref())?;
    let _lun = require_lun(&mount, None)?;
    let bar = indicatif::ProgressBar::new(1).with_style(bar_style("trimming"));
    let mut bytes = 0;
    let mut position = Some((0, 0));
    while let Some((group, segment)) = position {
        let done = daemon::ask_recent::<Trimmed>(&mount.dir, &Command::Trim { group, segment }, STEP_TIMEOUT)?;
        let is_skipped = done.is_unsafe;
        if is_skipped {
            bar.finish_and_clear();
            anyhow::bail!("the volume is not trimmed: {}", luna_control::status::UNSAFE_DISCARDS);
        }
        bytes += done.bytes;
        bar.set_length(done.groups);
        bar.set_position(done.next.map_or(0, |(group, _)| group));
        position = done.next;
    }
    bar.finish_and_clear();
    if args.json {
        print_json(&TrimJson { free_bytes: bytes });
    } else {
        println!("{}: {} trimmed", escaped(&mount.dir), human(bytes));
    }
    Ok(())
}
