//! `luna confirm-dead`: the operator confirms that a failed host is off, if no fencing method works.
//!
//! Invariant: requires `--yes`. The daemon accepts only a host that is evicted and not fenced yet, and none whose writes may still run in the
//! storage, unless the operator accepts the loss of data.
//!
//! A slot gets another host when the failed one is recovered. So `luna status` advises a command with the incarnation, which is never used
//! again.

use crate::{control, mounts};
use anyhow::{Result, ensure};
use luna_control::{Command, reply::Confirmed};
use std::path::PathBuf;

/// Arguments of `luna confirm-dead`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The cluster then replays the journal of this host and releases its locks. If the host still runs, data will be corrupted.

Examples:
  luna confirm-dead /srv/vms 2 --yes --incarnation 7"
)]
pub struct ConfirmDeadArgs {
    /// Mount point of the volume, on a host that works
    pub dir: PathBuf,
    /// Slot of the failed host, from 'luna status'
    pub slot: u16,
    /// Confirm that the host is switched off
    #[arg(long)]
    pub yes: bool,
    /// Only if the slot still has this incarnation, from 'luna status'. Another host can get the slot of a failed one
    #[arg(long, value_name = "N")]
    pub incarnation: Option<u64>,
    /// Also while a write of the host may still run in the storage. It can later replace newer data
    #[arg(long)]
    pub accept_data_loss: bool,
}

/// Runs the command.
pub fn run(args: &ConfirmDeadArgs) -> Result<()> {
    ensure!(args.yes, "if the host in slot {} still runs, data will be corrupted; check that it is off, then add --yes", args.slot);
    let dir = mounts::luna_at(&args.dir)?.dir;
    if let Some(wanted) = args.incarnation {
        let status = control::status(&dir)?;
        ensure!(
            status.member(args.slot).is_some_and(|m| m.incarnation == wanted),
            "slot {} has no incarnation {wanted} any more: that host is recovered; 'luna status' shows the hosts of today",
            args.slot
        );
    }
    let command = Command::ConfirmDead { slot: args.slot.to_string(), accepts_data_loss: args.accept_data_loss };
    let Confirmed { slot, incarnation } = control::ask(&dir, &command)?.fields;
    println!("slot {slot} incarnation {incarnation} counts as fenced; its journal is replayed now");
    Ok(())
}
