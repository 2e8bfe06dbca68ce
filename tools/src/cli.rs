//! The list of commands. Each command declares its own arguments; the parser, `--help` and the man pages come from these definitions.
//!
//! Invariant: scripts and tests rely on these options. Add options, never change or remove them.
//! [`crate::helper`] translates the conventions of mount(8), fsck(8) and mkfs(8) into the same structs.

use crate::{cmd, demo};
use clap::{Parser, Subcommand};
use std::path::PathBuf;

/// What `luna --version` prints after the name.
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("LUNA_COMMIT"), ")");

/// Clustered shared-disk file system for virtual-machine disk files: many hosts mount one LUN.
///
/// Create the file system once with `luna mkfs`, then run `luna mount` on every host. No other configuration is needed:
/// the hosts find each other through the LUN.
#[derive(Debug, Parser)]
#[command(name = "luna", version = VERSION, max_term_width = 100, disable_help_subcommand = true)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Test an empty LUN from several hosts: whether the array keeps what Luna relies on
    #[command(long_about = cmd::certify::ABOUT)]
    Certify(cmd::certify::CertifyArgs),
    /// Create a file system on a LUN
    Mkfs(cmd::mkfs::MkfsArgs),
    /// Mount the file system of a LUN on this host
    Mount(cmd::mount::MountArgs),
    /// Unmount, and wait until this host has left the cluster
    #[command(visible_alias = "unmount")]
    Umount(cmd::umount::UmountArgs),
    /// Check a file system; repair it if no host has mounted it
    Fsck(cmd::fsck::FsckArgs),
    /// Show whether all is well, and what to do if not; then hosts, lease, fencing method, space, journal and locks
    Status(cmd::status::StatusArgs),
    /// Show all disks: which host writes them, how fast, and their space
    #[command(visible_alias = "list")]
    Disks(cmd::disks::DisksArgs),
    /// Show what happens now: latency, the busiest disks, contested locks and hosts
    Top(cmd::top::TopArgs),
    /// Show what has happened: hosts that joined, failed and were recovered, and problems that were noticed
    Events(cmd::events::EventsArgs),
    /// Confirm that an evicted host is switched off, if no fencing method works
    ConfirmDead(cmd::confirm_dead::ConfirmDeadArgs),
    /// Keep the present content of disks as read-only files, while they are in use
    Snapshot(cmd::snapshot::SnapshotArgs),
    /// Make writable disks with the content of another disk or a snapshot, at once and whatever the size
    Clone(cmd::clone::CloneArgs),
    /// Give a disk the content of a snapshot
    Rollback(cmd::rollback::RollbackArgs),
    /// Copy what a disk has in common with others, so that it shares nothing, while it is in use
    Split(cmd::split::SplitArgs),
    /// Show which parts of a disk have changed since a snapshot, for incremental backups
    Diff(cmd::diff::DiffArgs),
    /// Show how much space disks and snapshots use alone, and together with others
    Du(cmd::du::DuArgs),
    /// Show or set how many requests and MiB a second a disk may read and write
    Limit(cmd::limit::LimitArgs),
    /// Show or set how much the files below a directory may use
    Quota(cmd::quota::QuotaArgs),
    /// Make a block device of a disk file, which the kernel serves without Luna
    Attach(cmd::attach::AttachArgs),
    /// End what 'luna attach' has started
    Detach(cmd::detach::DetachArgs),
    /// Grow the volume to the size of its LUN, while all hosts use it
    Grow(cmd::grow::GrowArgs),
    /// Give the space of free blocks back to the LUN
    Trim(cmd::trim::TrimArgs),
    /// Show, add, replace and remove the LUNs of a volume, while all hosts use it
    Volume(cmd::volume::VolumeArgs),
    /// Show or change the settings that apply to all hosts of a volume
    Tune(cmd::tune::TuneArgs),
    /// Copy a disk of VMware, Hyper-V or QEMU to a Luna mount, or move a machine from a VMFS datastore
    Import(cmd::import::ImportArgs),
    /// Find what is wrong with this host, its LUN and its cluster, and say what to change
    Doctor(cmd::doctor::DoctorArgs),
    /// Print on-disk structures
    Dump(cmd::dump::DumpArgs),
    /// Serve a file as a shared LUN over NBD
    Serve(cmd::serve::ServeArgs),
    /// Demonstrate Luna on this machine: one LUN, several hosts, a virtual machine that migrates
    Demo(demo::args::DemoArgs),
    /// Write the man pages into a directory
    #[command(hide = true)]
    Man {
        /// The directory; created if missing
        dir: PathBuf,
    },
    /// Print the completion of the command line for a shell
    #[command(hide = true)]
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Damage one structure of a volume, to test that fsck finds and repairs it
    #[command(hide = true)]
    Wreck(cmd::wreck::WreckArgs),
    /// Print the type, label and id of a volume as udev properties
    #[command(hide = true)]
    Udev {
        /// The device
        device: PathBuf,
    },
    /// Abort the FUSE connection of a daemon that was killed
    #[command(hide = true)]
    Guard {
        /// Process ID of the daemon
        daemon: u32,
        /// The LUN
        lun: PathBuf,
    },
    /// Make the loop device of an attached disk, for the daemon
    #[command(hide = true, name = luna_node::disks::loop_path::COMMAND)]
    LoopDevice(cmd::attach::LoopDeviceArgs),
    /// Serve the metrics of a mount on the socket that is the standard input
    #[command(hide = true)]
    ServeMetrics {
        /// The mount point
        dir: PathBuf,
    },
    /// The writer process that the demo migrates if there is no QEMU
    #[command(hide = true, name = "demo-writer")]
    DemoWriter(demo::writer::WriterArgs),
}
