//! `luna trim`: gives the space of free blocks back to the LUN. The daemon does the work step by step (`fs/src/volume/trim.rs`), so this command
//! can be ended at any time.

use crate::{away::require_lun, control, mounts, size::human};
use anyhow::Result;
use clap::Args;
use luna_control::{Command, reply::Trimmed};
use serde_json::json;
use std::{path::PathBuf, time::Duration};

/// Arguments of `luna trim`.
#[derive(Debug, Args)]
#[command(after_help = "A LUN that gets its space as it is used keeps the blocks of files that were removed on mounts without the option \
discard, and of the data that was on it before the volume. This command gives them back. One host does it for all, and the guests keep \
running.

Examples:
  luna trim /srv/vms")]
pub struct TrimArgs {
    /// Mount point of the volume [default: the only Luna mount of this host]
    pub dir: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Time limit for a step. It may wait for the recovery of a failed host.
const STEP: Duration = Duration::from_secs(600);

/// Runs the command.
pub fn run(args: &TrimArgs) -> Result<()> {
    let mount = mounts::chosen(args.dir.as_deref())?;
    let _lun = require_lun(&mount, None)?;
    let bar = indicatif::ProgressBar::new(1).with_style(super::bar_style("giving back"));
    let (mut bytes, mut place) = (0, Some((0, 0)));
    while let Some((group, segment)) = place {
        let done = control::ask_recent::<Trimmed>(&mount.dir, &Command::Trim { group, segment }, STEP)?;
        bytes += done.bytes;
        bar.set_length(done.groups);
        bar.set_position(done.next.map_or(0, |(group, _)| group));
        place = done.next;
    }
    bar.finish_and_clear();
    if args.json {
        println!("{}", json!({ "free_bytes": bytes }));
    } else {
        println!("{}: the storage was told that it need not keep {} of free space", mount.dir.display(), human(bytes));
    }
    Ok(())
}
