//! `luna detach`: removes the block device that `luna attach` has made. The daemon does the work (`node/src/commands/attach.rs`).

use super::attach::{Disk, TIMEOUT};
use crate::{cli::DetachArgs, control};
use anyhow::{Context, Result};
use luna_control::{Command, disks::Detached};

/// Runs the command.
pub fn run(args: &DetachArgs) -> Result<()> {
    let disk = Disk::find(&args.file)?;
    let answer = control::ask_with_timeout::<Detached>(&disk.mount, &Command::Detach(disk.ino), TIMEOUT);
    answer.map(drop).with_context(|| format!("cannot detach {}", args.file.display()))
}
