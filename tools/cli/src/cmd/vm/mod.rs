//! `luna vm`: the commands that work on whole VMs.

mod clone;
mod delete;
mod list;
mod register;
mod rollback;
mod snapshot;
mod volume;

use crate::cmd::backup;
use anyhow::Result;

/// Arguments of `luna vm`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  luna vm list /srv/vms
  luna vm snapshot /srv/vms web --name before-upgrade
  luna vm clone /srv/vms template web1 web2
  luna vm rollback /srv/vms web --at '2 hours ago'
  luna vm restore /mnt/backup web --replace --register
  luna vm register /srv/vms web")]
pub struct VmArgs {
    #[command(subcommand)]
    action: Action,
}

impl VmArgs {
    /// See [`crate::looking`].
    pub fn only_looks(&self) -> bool {
        matches!(self.action, Action::List(_) | Action::Snapshot(snapshot::SnapshotArgs { list: true, .. }))
    }
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List VMs with their hosts, disks and protection, and the images that no VM uses
    List(list::ListArgs),
    /// Snapshot all disks of a libvirt VM at one instant, with its definition, UEFI variables and TPM state
    Snapshot(snapshot::SnapshotArgs),
    /// Create libvirt VMs instantly from a template, a snapshot or a running VM
    Clone(clone::CloneArgs),
    /// Undefine a stopped libvirt VM, and delete its images and snapshots
    Delete(delete::DeleteArgs),
    /// Roll all disks of a VM back to one snapshot, with its definition, UEFI variables and TPM state
    Rollback(rollback::RollbackArgs),
    /// Restore a VM from a backup, or one of its disks, or all VMs of a volume
    #[command(
        after_help = "'luna backup list' shows the backups. Stop the VM first, and with libvirt, run the command on the host that is \
to run it. If the command is interrupted, run it again before you start the VM. It is the same command as 'luna backup restore'.

Examples:
  luna vm restore /mnt/backup web --at yesterday --replace --register
  luna vm restore /mnt/backup web --as web-test
  luna vm restore /mnt/backup --into /srv/vms --register"
    )]
    Restore(backup::args::RestoreArgs),
    /// Define VMs of the volume on this host, for example after the loss of their own
    Register(register::RegisterArgs),
}

/// Runs the command.
pub fn run(args: &VmArgs) -> Result<()> {
    match &args.action {
        Action::List(args) => list::run(args),
        Action::Snapshot(args) => snapshot::run(args),
        Action::Clone(args) => clone::run(args),
        Action::Delete(args) => delete::run(args),
        Action::Rollback(args) => rollback::run(args),
        Action::Restore(args) => backup::restore::run(args),
        Action::Register(args) => register::run(args),
    }
}
