//! `luna vm`: the commands that work on whole VMs.

mod list;
mod register;
mod rollback;
mod volume;

use anyhow::Result;

/// Arguments of `luna vm`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  luna vm list /srv/vms
  luna vm rollback /srv/vms web --at '2 hours ago'
  luna vm register /srv/vms web")]
pub struct VmArgs {
    #[command(subcommand)]
    action: Action,
}

impl VmArgs {
    /// See [`crate::looking`].
    pub fn only_looks(&self) -> bool {
        matches!(self.action, Action::List(_))
    }
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List VMs with their hosts, disks and protection, and the images that no VM uses
    List(list::ListArgs),
    /// Roll all disks of a VM back to one snapshot, with its definition, UEFI variables and TPM state
    Rollback(rollback::RollbackArgs),
    /// Define VMs of the volume on this host, for example after the loss of their own
    Register(register::RegisterArgs),
}

/// Runs the command.
pub fn run(args: &VmArgs) -> Result<()> {
    match &args.action {
        Action::List(args) => list::run(args),
        Action::Rollback(args) => rollback::run(args),
        Action::Register(args) => register::run(args),
    }
}
