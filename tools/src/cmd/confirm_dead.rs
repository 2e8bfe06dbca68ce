//! `luna confirm-dead`: the operator confirms that a failed host is off, if no fencing method works.
//!
//! Invariant: requires `--yes`. The daemon accepts only a host that is evicted and not fenced yet, and none whose writes may still run in the
//! storage, unless the operator accepts the loss of data.
//!
//! A slot gets another host when the failed one is recovered. So `luna status` advises a command with the incarnation, which is never used
//! again.

use crate::{cli::ConfirmDeadArgs, control, mounts};
use anyhow::{Result, ensure};
use luna_control::{Command, reply::Confirmed};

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
