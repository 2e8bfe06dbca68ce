//! `luna confirm-dead`: the operator confirms that a failed host is powered off, if no fencing method works.
//!
//! Invariant: requires `--yes`. The daemon accepts only a host that is evicted and not fenced yet, and none whose writes may still run in the
//! storage, unless the operator accepts the loss of data.
//!
//! A slot gets another host when the failed one is recovered. So `luna status` advises a command with the incarnation, which is never used
//! again.

use anyhow::{Result, ensure};
use luna_client::{daemon, mounts};
use luna_control::{Command, reply::Confirmed};
use std::path::PathBuf;

/// Arguments of `luna confirm-dead`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "WARNING: This command can destroy data. Run it only after you have verified that the failed HOST (the physical server, not \
just its VMs) is POWERED OFF, for example through its management controller. A host that is merely unreachable or hung may still write to \
the LUN.

The cluster takes your confirmation in place of fencing: it replays the host's journal and releases its locks. If the host is still \
running, its writes will corrupt the volume. 'luna status' prints the complete command, with the slot and the incarnation.

Examples:
  luna confirm-dead /srv/vms 2 --yes --incarnation 7"
)]
pub struct ConfirmDeadArgs {
    /// Mount point of the volume, on a healthy host
    pub dir: PathBuf,
    /// Slot of the failed host, as shown by 'luna status'
    pub slot: u16,
    /// Confirm that you have verified that the host is powered off
    #[arg(long)]
    pub yes: bool,
    /// Proceed only if the slot still has this incarnation, as shown by 'luna status'. This protects a host that has reused the slot since
    #[arg(long, value_name = "N")]
    pub incarnation: Option<u64>,
    /// Proceed even if writes from the host may still be in flight in the storage. They can overwrite newer data later
    #[arg(long)]
    pub accept_data_loss: bool,
}

/// Runs the command.
pub fn run(args: &ConfirmDeadArgs) -> Result<()> {
    ensure!(
        args.yes,
        "if the host in slot {} is still running, data will be corrupted; verify that the host is powered off, then add --yes",
        args.slot
    );
    let dir = mounts::luna_at(&args.dir)?.dir;
    if let Some(wanted) = args.incarnation {
        let status = daemon::status(&dir)?;
        ensure!(
            status.member(args.slot).is_some_and(|m| m.incarnation == wanted),
            "slot {} no longer has incarnation {wanted}: that host is recovered; 'luna status' shows the current hosts",
            args.slot
        );
    }
    let command = Command::ConfirmDead { slot: args.slot.to_string(), accepts_data_loss: args.accept_data_loss };
    let Confirmed { slot, incarnation } = daemon::ask(&dir, &command)?.fields;
    println!("slot {slot} incarnation {incarnation} counts as fenced; replaying its journal");
    Ok(())
}
