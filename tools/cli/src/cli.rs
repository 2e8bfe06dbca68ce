//! The list of commands. Each command declares its own arguments; the parser, `--help` and the man pages come from these definitions.
//!
//! Invariant: scripts and tests rely on these options. Add options, never change or remove them.
//! [`crate::helper`] translates the conventions of mount(8), fsck(8) and mkfs(8) into the same structs.

use crate::{cmd, demo};
use clap::{Parser, Subcommand};
use luna_supervisor::restart::{check, supervisor};
use std::path::PathBuf;

/// Luna is a cluster file system for VM disk images on shared storage.
///
/// Create a volume once with `luna mkfs`, then run `luna setup` on every host. No cluster configuration is needed, because the hosts
/// discover each other through the LUN.
#[derive(Debug, Parser)]
#[command(name = "luna", version = crate::version::VERSION, max_term_width = 100)]
#[command(after_help = "\
'luna help --all' lists all commands. 'luna help COMMAND' shows options and examples.
'luna help problems' explains what 'luna status' reports.")]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands. Each visible one also belongs to a group in [`crate::help`].
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Test an empty LUN from several hosts to verify that the array is safe for Luna
    #[command(long_about = cmd::certify::ABOUT)]
    Certify(cmd::certify::CertifyArgs),
    /// Create a volume on one or more LUNs
    Mkfs(cmd::mkfs::MkfsArgs),
    /// Prepare this host to run VMs from a volume, now and after every boot
    Setup(cmd::setup::SetupArgs),
    /// Mount a volume on this host
    Mount(cmd::mount_args::MountArgs),
    /// Unmount a volume and leave its cluster
    #[command(visible_alias = "unmount")]
    Umount(cmd::umount::UmountArgs),
    /// Replace the daemon of a mount by the installed version while VMs run
    Restart(cmd::restart::RestartArgs),
    /// Check a volume, or repair an unmounted one
    Fsck(cmd::fsck::FsckArgs),
    /// Show the health of a volume and its hosts, and how to fix any problem
    Status(cmd::status::StatusArgs),
    /// List disk images with their writers, I/O rates and space usage
    #[command(visible_alias = "list")]
    Disks(cmd::disks::DisksArgs),
    /// Show live latency, the busiest images and lock contention
    Top(cmd::top::TopArgs),
    /// Show the event history: joins, failures, recoveries and detected problems
    Events(cmd::events::EventsArgs),
    /// Serve a read-only dashboard of the cluster for a web browser
    Web(cmd::web::WebArgs),
    /// Send a message when the health of a volume changes
    Notify(cmd::notify::NotifyArgs),
    /// Confirm that a failed host is powered off, when it cannot be fenced
    ConfirmDead(cmd::confirm_dead::ConfirmDeadArgs),
    /// Create read-only snapshots of disk images, even while VMs use them
    Snapshot(cmd::snapshot::SnapshotArgs),
    /// Create writable copy-on-write clones of an image or a snapshot
    Clone(cmd::clone::CloneArgs),
    /// Revert an image to a snapshot
    Rollback(cmd::rollback::RollbackArgs),
    /// Make a clone independent by copying its shared blocks, online
    Split(cmd::split::SplitArgs),
    /// Make the data of disk images contiguous again, online
    Defrag(cmd::defrag::DefragArgs),
    /// List the ranges that changed since a snapshot, for incremental backups
    Diff(cmd::diff::DiffArgs),
    /// Snapshot, back up and replicate all VMs by one policy, and show their state
    Protect(cmd::protect::args::ProtectArgs),
    /// Restart the libvirt VMs of a failed host on the others (high availability)
    Ha(cmd::ha::HaArgs),
    /// List whole VMs, roll them back, restore them, or register them on this host
    Vm(cmd::vm::VmArgs),
    /// Back up VMs to other storage, and list, verify, restore or prune backups
    Backup(cmd::backup::args::BackupArgs),
    /// Write a full or incremental backup of a snapshot to a qcow2 file
    Export(cmd::export::ExportArgs),
    /// Show the exclusive and shared space of images and snapshots
    Du(cmd::du::DuArgs),
    /// Replicate the images of a VM to a second site
    Send(cmd::replication::send::SendArgs),
    /// Receive recovery points from luna send; started by ssh
    Receive(cmd::replication::receive::ReceiveArgs),
    /// List, test or prune the recovery points of replicated VMs, or fail over to them
    Replica(cmd::replication::replica::ReplicaArgs),
    /// List, restore or purge deleted disk images
    Undelete(cmd::undelete::UndeleteArgs),
    /// Show or set the IOPS and throughput limits of an image (QoS)
    Limit(cmd::limit::LimitArgs),
    /// Show or set directory quotas
    Quota(cmd::quota::QuotaArgs),
    /// Make an image available as a block device that bypasses FUSE
    Attach(cmd::attach::AttachArgs),
    /// Remove the block device of an attached image
    Detach(cmd::detach::DetachArgs),
    /// Grow a volume online after its LUN has been extended
    Grow(cmd::grow::GrowArgs),
    /// Discard free blocks, so that a thin-provisioned LUN can reclaim them
    Trim(cmd::trim::TrimArgs),
    /// Flush and freeze a volume on all hosts while a command takes an array snapshot
    Freeze(cmd::freeze::FreezeArgs),
    /// List, add, replace or remove the LUNs of a volume, online
    Volume(cmd::volume::VolumeArgs),
    /// Make an array snapshot or a replica a separate volume, or the original
    Resignature(cmd::resignature::ResignatureArgs),
    /// Show or change the cluster-wide settings of a volume
    Tune(cmd::tune::TuneArgs),
    /// Import a VMware, Hyper-V or QEMU image, or migrate a VM from a VMFS datastore
    Import(cmd::import::ImportArgs),
    /// Check the configuration of this host, its LUNs and its cluster
    Doctor(cmd::doctor::DoctorArgs),
    /// Print on-disk structures
    Dump(cmd::dump::DumpArgs),
    /// Export a file as a shared LUN over NBD
    Serve(cmd::serve::ServeArgs),
    /// Run a local demo with several simulated hosts and a live-migrating VM
    Demo(demo::args::DemoArgs),
    /// Run one job of one VM, on behalf of luna protect
    #[command(hide = true, name = luna_protect::worker::COMMAND)]
    ProtectJob(cmd::protect::args::JobArgs),
    /// Look after a backup repository, on behalf of luna protect
    #[command(hide = true, name = luna_protect::upkeep::COMMAND)]
    ProtectRepository(cmd::protect::args::UpkeepArgs),
    /// Tell luna ha about a start or a stop, on behalf of libvirt or systemd
    #[command(hide = true, name = luna_ha::hook::COMMAND)]
    HaHook(cmd::ha::HookArgs),
    /// Print what this release would refuse at the next boot, on behalf of the packages
    #[command(hide = true)]
    CheckUpgrade,
    /// Write the man pages into a directory
    #[command(hide = true)]
    Man {
        /// The directory; created if missing
        dir: PathBuf,
    },
    /// Print a shell completion script
    #[command(hide = true)]
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Print the type, label and UUID of a volume as udev properties, and switch a loop device on a Luna file to direct I/O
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
    /// Keep a mount open between two daemons, on behalf of luna restart
    #[command(hide = true, name = supervisor::COMMAND)]
    Supervise(supervisor::SupervisorArgs),
    /// Print whether this version can take over a mount, on behalf of luna restart
    #[command(hide = true, name = check::COMMAND)]
    RestartCheck {
        /// What the mount needs, as JSON
        requirements: String,
    },
    /// Freeze a guest on behalf of a job, and thaw it even if that job dies
    #[command(hide = true, name = luna_guests::watchdog::COMMAND)]
    GuestWatchdog {
        /// The guest and the time limits, as JSON
        order: String,
    },
    /// Wait until a mount is lost, then run its on_evict program
    #[command(hide = true, name = luna_supervisor::on_evict::COMMAND)]
    OnEvict(luna_supervisor::on_evict::RunnerArgs),
    /// Create the loop device of an attached image, on behalf of the daemon
    #[command(hide = true, name = luna_node::disks::loop_path::COMMAND)]
    LoopDevice(cmd::attach::LoopDeviceArgs),
    /// Change the device of an attached image, on behalf of the daemon
    #[command(hide = true, name = luna_node::disks::device_helper::COMMAND)]
    ChangeDevice {
        /// The change, as JSON
        change: String,
    },
    /// Repeat the iSCSI logins and NVMe connections until a volume is mounted with all its paths
    #[command(hide = true)]
    LogIn {
        /// The mount point
        dir: PathBuf,
    },
    /// Serve the metrics of a mount on the listening socket passed as standard input
    #[command(hide = true)]
    ServeMetrics {
        /// The mount point
        dir: PathBuf,
    },
    /// List the fragmented images of a mount, on behalf of luna doctor
    #[command(hide = true, name = luna_health::doctor::fragmentation::COMMAND)]
    FindFragmented {
        /// The mount point
        dir: PathBuf,
    },
    /// Read the replication sets of a mount, on behalf of luna status
    #[command(hide = true, name = luna_health::replication::reader_lock::COMMAND)]
    ReadReplication {
        /// The mount point
        dir: PathBuf,
        /// The device number of the mount, as MAJOR:MINOR
        device: String,
    },
    /// Read a volume on behalf of luna web
    #[command(hide = true, name = luna_web::collect::probe::COMMAND)]
    WebProbe {
        /// What to read, as JSON
        order: String,
    },
    /// The writer process that the demo migrates if there is no QEMU
    #[command(hide = true, name = "demo-writer")]
    DemoWriter(demo::writer::WriterArgs),
}
