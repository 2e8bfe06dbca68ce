//! The command line of `luna demo`.

use std::path::PathBuf;

/// Arguments of `luna demo`.
#[derive(Clone, Debug, clap::Args)]
#[command(
    after_help = "Runs a whole cluster on this host, with a sparse file as the LUN: creates disk images, migrates a VM between the mounts, \
restarts and kills the daemon under it, takes a snapshot, clones it and replaces the LUN online. It then replicates the VM to a \
second site, and starts it there after the loss of the first site. Everything is removed afterward unless you specify --keep.

Examples:
  luna demo
  luna demo --web"
)]
pub struct DemoArgs {
    /// Working directory [default: a new temporary directory]
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Number of simulated hosts, from 3 to 16
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(3..=16))]
    pub hosts: u32,
    /// Leave both sites running afterward, and print the commands to stop them
    #[arg(long)]
    pub keep: bool,
    /// Instead, keep a cluster running with simulated VMs, and serve its dashboard until Ctrl-C
    #[arg(long, conflicts_with_all = ["keep", "plain"])]
    pub web: bool,
    /// Migrate a plain writer process even if QEMU is installed
    #[arg(long, hide = true)]
    pub no_vm: bool,
    /// Use one local directory instead of mounts, to test the demo itself
    #[arg(long, hide = true)]
    pub plain: bool,
}
