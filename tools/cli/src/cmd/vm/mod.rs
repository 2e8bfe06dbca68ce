//! `luna vm`: the commands that work on whole VMs.

mod list;

use anyhow::Result;

/// Arguments of `luna vm`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  luna vm list /srv/vms")]
pub struct VmArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List VMs with their hosts, disks and protection, and the images that no VM uses
    List(list::ListArgs),
}

/// Runs the command.
pub fn run(args: &VmArgs) -> Result<()> {
    match &args.action {
        Action::List(args) => list::run(args),
    }
}
