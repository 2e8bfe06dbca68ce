//! The command line, declared once: the parser, `--help` and the man pages come from these definitions.
//!
//! Invariant: scripts and tests rely on these options. Add options, never change or remove them.
//! [`crate::helper`] translates the conventions of mount(8), fsck(8) and mkfs(8) into the same structs.

use crate::away::Patience;
use clap::{Args, Parser, Subcommand};
use std::path::PathBuf;
use std::time::Duration;

const LUN_HELP: &str = "The LUN: a path to a block device or file, LABEL=name, UUID=id, nbd://HOST[:PORT]/EXPORT, \
or nbd+unix:///EXPORT?socket=PATH";

const LUN_WITH_DIR_HELP: &str = "The LUN: a path to a block device or file, LABEL=name, UUID=id, nbd://HOST[:PORT]/EXPORT, \
or nbd+unix:///EXPORT?socket=PATH; or the mount point of the volume on this host";

const MOUNT_HELP: &str = "Mount options:
  ro                 mount read-only
  discard, nodiscard discard freed blocks on the LUN, or not (default: only if 'luna certify' has
                     advised it before 'luna mkfs')
  sync               appended data is not buffered
                     (default: data appended to a file may stay in memory for
                     a second, unless the program syncs or closes the file)
  dirsync            a changed directory is durable when the call returns: create,
                     rename, link, remove
  suid, dev          honour set-user-id bits, device nodes (default: ignore them)
  name=HOST, listen=ADDR:PORT, log=FILE
                     the same as --name, --listen, --log
  metrics=ADDR:PORT  serve metrics for Prometheus at http://ADDR:PORT/metrics
  fence_cmd=PROGRAM  program that switches a failed host off, called with its slot, host name and
                     incarnation. Exit status 0 confirms that the host is off. It is also called
                     when only the luna daemon of a host crashed, 1 s after its last heartbeat
  fence_qmp=SOCKET   QMP socket of the qemu-storage-daemon that serves the LUN; each host then gets
                     an export of its own, and deleting this export fences the host
  lun=LUN            another LUN of the volume, if this host does not find it itself; may be
                     repeated
  fence=watchdog, fence=lease
                     how to fence on a disk without reservations, see below
  noexec, nosymfollow
                     start no programs from the volume, follow no symbolic links
The options that mount(8) and fstab use, such as noatime or _netdev, are accepted and ignored.

Fencing on block devices:
The kernel of a failed host may keep a write for minutes, for example while all paths are down, and send it after the other hosts have \
recovered. This write would replace newer data, and fsck cannot detect that. Therefore every host registers at the LUN (persistent \
reservations), and the LUN rejects the writes of a failed host. If the disk has no reservations and other machines may be attached to it, \
luna mounts it only with one of these options:
  fence_cmd=PROGRAM  on every host
  fence=watchdog     /dev/watchdog resets a host whose lease has expired
  fence=lease        accept the risk that a late write replaces newer data
The last two become settings of the volume (see 'luna tune --help'). Loop devices and NBD exports need none of them.

Examples:
  luna mount LABEL=vms /srv/vms
  mount -t luna -o discard /dev/mapper/mpatha /srv/vms
  LABEL=vms  /srv/vms  luna  discard,_netdev  0  0        a line of /etc/fstab";

/// Clustered shared-disk file system for virtual-machine disk files: many hosts mount one LUN.
///
/// Create the file system once with `luna mkfs`, then run `luna mount` on every host. No other configuration is needed:
/// the hosts find each other through the LUN.
#[derive(Debug, Parser)]
#[command(name = "luna", version, max_term_width = 100, disable_help_subcommand = true)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Test an empty LUN from several hosts: whether the array keeps what Luna relies on
    #[command(long_about = crate::cmd::certify::ABOUT)]
    Certify(crate::cmd::certify::CertifyArgs),
    /// Create a file system on a LUN
    Mkfs(MkfsArgs),
    /// Mount the file system of a LUN on this host
    Mount(MountArgs),
    /// Unmount, and wait until this host has left the cluster
    #[command(visible_alias = "unmount")]
    Umount(UmountArgs),
    /// Check a file system; repair it if no host has mounted it
    Fsck(FsckArgs),
    /// Show whether all is well, and what to do if not; then hosts, lease, fencing method, space, journal and locks
    Status(StatusArgs),
    /// Show all disks: which host writes them, how fast, and their space
    #[command(visible_alias = "list")]
    Disks(DisksArgs),
    /// Show what happens now: latency, the busiest disks, contested locks and hosts
    Top(TopArgs),
    /// Show what has happened: hosts that joined, failed and were recovered, and problems that were noticed
    Events(EventsArgs),
    /// Confirm that an evicted host is switched off, if no fencing method works
    ConfirmDead(ConfirmDeadArgs),
    /// Keep the present content of disks as read-only files, while they are in use
    Snapshot(SnapshotArgs),
    /// Make writable disks with the content of another disk or a snapshot, at once and whatever the size
    Clone(CloneArgs),
    /// Give a disk the content of a snapshot
    Rollback(RollbackArgs),
    /// Copy what a disk has in common with others, so that it shares nothing, while it is in use
    Split(SplitArgs),
    /// Show which parts of a disk have changed since a snapshot, for incremental backups
    Diff(DiffArgs),
    /// Show how much space disks and snapshots use alone, and together with others
    Du(DuArgs),
    /// Show or set how many requests and MiB a second a disk may read and write
    Limit(LimitArgs),
    /// Show or set how much the files below a directory may use
    Quota(QuotaArgs),
    /// Make a block device of a disk file, which the kernel serves without Luna
    Attach(AttachArgs),
    /// End what 'luna attach' has started
    Detach(DetachArgs),
    /// Grow the volume to the size of its LUN, while all hosts use it
    Grow(GrowArgs),
    /// Give the space of free blocks back to the LUN
    Trim(crate::cmd::trim::TrimArgs),
    /// Show, add, replace and remove the LUNs of a volume, while all hosts use it
    Volume(crate::cmd::volume::VolumeArgs),
    /// Show or change the settings that apply to all hosts of a volume
    Tune(crate::cmd::tune::TuneArgs),
    /// Copy a disk of VMware, Hyper-V or QEMU to a Luna mount, or move a machine from a VMFS datastore
    Import(crate::cmd::import::ImportArgs),
    /// Find what is wrong with this host, its LUN and its cluster, and say what to change
    Doctor(crate::cmd::doctor::DoctorArgs),
    /// Print on-disk structures
    Dump(DumpArgs),
    /// Serve a file as a shared LUN over NBD
    Serve(ServeArgs),
    /// Demonstrate Luna on this machine: one LUN, several hosts, a virtual machine that migrates
    Demo(DemoArgs),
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
    Wreck(WreckArgs),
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
    #[command(hide = true, name = luna_node::disks::slow_way::COMMAND)]
    LoopDevice(LoopDeviceArgs),
    /// Serve the metrics of a mount on the socket that is the standard input
    #[command(hide = true)]
    ServeMetrics {
        /// The mount point
        dir: PathBuf,
    },
    /// The writer process that the demo migrates if there is no QEMU
    #[command(hide = true, name = "demo-writer")]
    DemoWriter(WriterArgs),
}

/// Arguments of `luna mkfs`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  luna mkfs --label vms /dev/mapper/mpatha
  luna mkfs nbd://storage/vms")]
pub struct MkfsArgs {
    #[arg(value_name = "LUN", help = LUN_HELP)]
    pub lun: String,
    /// Further LUNs, for one volume over all of them
    #[arg(value_name = "LUN")]
    pub more: Vec<String>,
    /// Files use the LUNs in turns, MiB by MiB, so that one disk file gets the bandwidth of all
    #[arg(long, requires = "more")]
    pub stripe: bool,
    /// Label of the volume, up to 63 bytes
    #[arg(long, short = 'L', default_value = "")]
    pub label: String,
    /// How many hosts can mount the volume at the same time, 1 to 64
    #[arg(long, short = 'N', default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub slots: u32,
    /// Let hosts with older versions of Luna mount it. Then it has no snapshots and quotas until 'luna tune DIR level=N' allows them
    #[arg(long)]
    pub compatible: bool,
    /// Overwrite a LUN that holds other data. Twice: also a Luna volume that hosts have mounted; they are evicted first. Three times: also a part of a volume that is lost, but whose hosts did not unmount it
    #[arg(long, short = 'f', action = clap::ArgAction::Count)]
    pub force: u8,
    /// Do not ask for confirmation
    #[arg(long, short = 'y')]
    pub yes: bool,
}

/// Arguments of `luna mount`.
#[derive(Clone, Debug, Args)]
#[command(after_help = MOUNT_HELP)]
pub struct MountArgs {
    #[arg(value_name = "LUN", help = LUN_HELP)]
    pub lun: String,
    /// The mount point
    pub dir: PathBuf,
    /// Name of this host in the cluster [default: the host name of this machine]
    #[arg(long, value_name = "HOST")]
    pub name: Option<String>,
    /// Address on which the other hosts connect to this one [default: all addresses, a free port]
    #[arg(long, value_name = "ADDR:PORT")]
    pub listen: Option<String>,
    /// Mount options, separated by commas; see below
    #[arg(short = 'o', value_name = "OPTS", value_delimiter = ',')]
    pub options: Vec<String>,
    /// Stay in the foreground
    #[arg(long)]
    pub foreground: bool,
    /// Log file [default: the journal of systemd; without systemd, a file in /run/luna]
    #[arg(long, value_name = "FILE")]
    pub log: Option<PathBuf>,
    /// Run as the daemon that `luna mount` starts: report readiness on stdout
    #[arg(long, hide = true)]
    pub daemon: bool,
}

/// Arguments of `luna umount`.
#[derive(Debug, Args)]
#[command(
    after_help = "Exit status: 0 unmounted, and this host has left the cluster or was STOPPED ('luna status'); 3 unmounted, but it could not \
leave. A host that was STOPPED or could not leave must be recovered by the other hosts or the next mount: do not use the LUN for anything else \
before that. 4 unmounted, but a full LUN has not taken all data. 1 not unmounted, or the daemon still runs.

Examples:
  luna umount /srv/vms
  luna umount --lazy /srv/vms"
)]
pub struct UmountArgs {
    /// The mount point
    pub dir: PathBuf,
    /// Detach the mount now, even if programs still use it
    #[arg(long, short)]
    pub lazy: bool,
    /// Also if data waits for space on a full LUN: it is lost. With --lazy, end the requests of programs with errors, like 'umount -f'
    #[arg(long)]
    pub force: bool,
}

/// Arguments of `luna confirm-dead`.
#[derive(Debug, Args)]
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

/// Arguments of `luna fsck`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Exit status, as fsck(8): 0 no errors, 1 errors repaired, 4 errors left, 8 operational error, 16 wrong usage.

Examples:
  luna fsck -n LABEL=vms      check, also while hosts use it
  luna fsck -n /srv/vms       the same, by the mount point
  luna fsck -p LABEL=vms      repair what loses nothing")]
pub struct FsckArgs {
    #[arg(value_name = "LUN", help = LUN_WITH_DIR_HELP)]
    pub lun: String,
    /// Check only, never write. If a mounted volume has errors, all hosts stop changing metadata for up to 10 s while it checks again
    #[arg(short = 'n', conflicts_with_all = ["preen", "yes"])]
    pub no_write: bool,
    /// Repair only if all repairs are safe (no data loss, no choice); otherwise change nothing. Waits while another host repairs the volume
    #[arg(short = 'p', visible_short_alias = 'a', conflicts_with = "yes")]
    pub preen: bool,
    /// Repair all errors; prints what each repair loses
    #[arg(short = 'y')]
    pub yes: bool,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of the hidden `luna wreck`.
#[derive(Debug, Args)]
pub struct WreckArgs {
    #[arg(value_name = "LUN", help = LUN_HELP)]
    pub lun: String,
    /// What to damage: a code of docs/checks.md
    pub code: String,
    /// Selects one of the places that can be damaged
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
    /// Confirm that this damages the volume
    #[arg(long)]
    pub yes: bool,
}

/// Arguments of `luna status`.
#[derive(Debug, Args)]
#[command(after_help = "The first line begins with one word:
  OK          nothing to do
  RECOVERING  a host has failed, and the others are recovering its files; this ends by itself
  DEGRADED    it works, but something needs attention
  STOPPED     this host cannot use the volume
If it is not OK, the next lines say what this means and what to do. The exit status is 0 in all these states. It is 1 if the daemon of a mount
does not answer; only without DIR, on a host with several mounts, such a mount is listed as STOPPED and the status is 0.

Programs should read --json: keys are only ever added.

Examples:
  luna status /srv/vms
  luna status --metrics >luna.prom.new; mv luna.prom.new luna.prom")]
pub struct StatusArgs {
    /// A mount point (asks the daemon of the mount) or a LUN (reads it) [default: all Luna mounts of this host]
    #[arg(value_name = "DIR|LUN")]
    pub target: Option<String>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Print metrics for Prometheus
    #[arg(long, conflicts_with = "json")]
    pub metrics: bool,
    /// End the note that HOST has failed and not returned, on all hosts
    #[arg(long, value_name = "HOST", conflicts_with_all = ["json", "metrics"])]
    pub forget: Option<String>,
}

/// Arguments of `luna disks`.
#[derive(Debug, Args)]
#[command(
    after_help = "WRITER is the host that writes the disk, SINCE how long ago it began. IOPS, MiB/s and LATENCY are those of the last \
two seconds, for all hosts together. USED is the space of its data; ALONE is the part that becomes free if only this disk is deleted. \
SNAPSHOTS are the files DISK@NAME beside it, with the space that belongs to them alone.

A disk that was deleted while a program uses it is shown as (deleted), with the command that keeps its content.

Examples:
  luna disks /srv/vms"
)]
pub struct DisksArgs {
    /// Mount point of the volume [default: the only Luna mount of this host]
    pub dir: Option<PathBuf>,
    /// Also files smaller than 16 MiB, without their traffic
    #[arg(long, short)]
    pub all: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub patience: Patience,
}

/// Arguments of `luna top`.
#[derive(Debug, Args)]
#[command(after_help = "The keys are those of htop; F1 shows them.

Examples:
  luna top /srv/vms")]
pub struct TopArgs {
    /// Mount point of the volume [default: the only Luna mount of this host]
    pub dir: Option<PathBuf>,
    /// Time between two updates
    #[arg(long, short, value_name = "TIME", default_value = "2s", value_parser = crate::duration::parse)]
    pub delay: Duration,
}

/// Arguments of `luna events`.
#[derive(Debug, Args)]
#[command(
    after_help = "The events are on the LUN, so they survive all hosts. The LUN has room for about a thousand; the oldest are overwritten.

Examples:
  luna events /srv/vms
  luna events /dev/mapper/mpatha   also if no host can mount it"
)]
pub struct EventsArgs {
    /// A mount point or a LUN [default: the only Luna mount of this host]
    #[arg(value_name = "DIR|LUN")]
    pub target: Option<String>,
    /// Show only the last N events
    #[arg(long, short = 'n', value_name = "N", default_value_t = 1000)]
    pub lines: usize,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `luna snapshot`.
#[derive(Debug, Args)]
#[command(
    after_help = "Makes the file DISK@NAME for each DISK, and prints its path. It is read like any other file, and removed with rm. It \
takes no space until the disk changes. The snapshots of several disks (up to 32) have the content of the same moment; if one of them \
fails, none is made.

Examples:
  luna snapshot /srv/vms/web.raw --name before-upgrade
  luna snapshot /srv/vms/db-data.raw /srv/vms/db-log.raw"
)]
pub struct SnapshotArgs {
    /// The disk files, on a Luna mount
    #[arg(required = true)]
    pub disks: Vec<PathBuf>,
    /// Name of the snapshot; default: date and time (UTC)
    #[arg(long)]
    pub name: Option<String>,
    /// Directory for the snapshots, on the same mount; default: that of the disk
    #[arg(long)]
    pub dir: Option<PathBuf>,
    #[command(flatten)]
    pub patience: Patience,
}

/// Arguments of `luna clone`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  luna clone /srv/vms/template.raw /srv/vms/web1.raw /srv/vms/web2.raw")]
pub struct CloneArgs {
    /// A disk, which may be in use, or a snapshot
    pub source: PathBuf,
    /// The new disks, on the same mount
    #[arg(required = true)]
    pub targets: Vec<PathBuf>,
    #[command(flatten)]
    pub patience: Patience,
}

/// Arguments of `luna rollback`.
#[derive(Debug, Args)]
#[command(
    after_help = "No program may have DISK open. Its present content is lost; make a snapshot of it first to keep it. Other snapshots stay.

Examples:
  luna rollback /srv/vms/web.raw /srv/vms/web.raw@before-upgrade"
)]
pub struct RollbackArgs {
    /// The disk file
    pub disk: PathBuf,
    /// A snapshot of this disk, or of another one: its path, or for DISK@NAME beside the disk, NAME
    pub snapshot: PathBuf,
    #[command(flatten)]
    pub patience: Patience,
}

/// Arguments of `luna split`.
#[derive(Debug, Args)]
#[command(
    after_help = "The disk then needs space for all of its content. The space of a template or a snapshot that was deleted becomes free \
when the last disk that was made from it is split, deleted or overwritten. The command can be interrupted and repeated. A virtual machine \
can use the disk meanwhile, on any host.

Examples:
  luna split /srv/vms/web1.raw"
)]
pub struct SplitArgs {
    /// The disk file
    pub disk: PathBuf,
}

/// Arguments of `luna diff`.
#[derive(Debug, Args)]
#[command(
    after_help = "Prints the offset and the length of each range in bytes, and 'data', or 'zero' if it reads as zeroes now. The time depends \
on how much has changed, not on the size of the disk.

For an incremental backup, make a new snapshot and compare it with that of the last backup. Read the ranges from the new snapshot. Set the \
size of the backup to the size of the new snapshot first. Then the old snapshot can be deleted.

Examples:
  luna diff /srv/vms/web.raw@monday /srv/vms/web.raw@tuesday"
)]
pub struct DiffArgs {
    /// The older content: a snapshot, or for DISK@NAME beside the disk, NAME
    pub snapshot: PathBuf,
    /// The newer content: the disk, a later snapshot, or a clone
    pub disk: PathBuf,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `luna du`.
#[derive(Debug, Args)]
#[command(
    after_help = "EXCLUSIVE becomes free if this file alone is deleted now. SHARED is what the file has in common with other disks and \
snapshots. If two snapshots are deleted, more can become free than the sum.

Examples:
  luna du /srv/vms/web.raw /srv/vms/web.raw@*"
)]
pub struct DuArgs {
    /// Disks and snapshots
    #[arg(required = true, value_name = "DISK")]
    pub files: Vec<PathBuf>,
    /// Print JSON, in bytes
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `luna limit`.
#[derive(Debug, Args)]
#[command(after_help = crate::cmd::limit::HELP)]
pub struct LimitArgs {
    /// The disk file
    pub disk: PathBuf,
    /// Reads and writes per second, together; 'none' or 0 removes this limit
    #[arg(long, value_name = "N", value_parser = crate::cmd::limit::parse)]
    pub iops: Option<u32>,
    /// MiB per second, read and written together; 'none' or 0 removes this limit
    #[arg(long, value_name = "N", value_parser = crate::cmd::limit::parse)]
    pub mibs: Option<u32>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `luna quota`.
#[derive(Debug, Args)]
#[command(after_help = crate::cmd::quota::HELP)]
pub struct QuotaArgs {
    /// The directory
    pub dir: PathBuf,
    /// Most space that the files may use, such as 500G; 'none' removes this limit
    #[arg(long, value_parser = crate::cmd::quota::parse_size)]
    pub size: Option<u64>,
    /// Most files and directories; 'none' removes this limit
    #[arg(long, value_name = "N", value_parser = crate::cmd::quota::parse_count)]
    pub files: Option<u64>,
    /// Remove the quota of the directory
    #[arg(long, conflicts_with_all = ["size", "files"])]
    pub remove: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `luna attach`.
#[derive(Debug, Args)]
#[command(
    after_help = "Prints the path of the device, which is the same on every host. Open it without a cache (QEMU: host_device with cache=none). \
Several hosts can attach a disk at the same time, so a virtual machine can migrate between them. It could also start on two \
hosts: Proxmox VE and Luna's hook for libvirt prevent that.

The file may be thin and have snapshots. If the LUN is a disk with persistent reservations, the kernel reads and overwrites written blocks \
at the speed of the LUN. All other requests go through the file. Run the command again after the file has grown.

Examples:
  luna attach /srv/vms/web.raw"
)]
pub struct AttachArgs {
    /// The disk file on a Luna mount
    pub file: PathBuf,
    /// Fail unless the kernel can serve the disk, multipath queues requests, and the LUN takes discards
    #[arg(long)]
    pub direct: bool,
    /// Only print the device, or nothing if the file is not attached on this host
    #[arg(long, conflicts_with = "direct")]
    pub show: bool,
}

/// Arguments of the process that makes the loop device of an attached disk.
#[derive(Debug, Args)]
pub struct LoopDeviceArgs {
    /// The mount point
    pub dir: PathBuf,
    /// The file below it
    pub path: String,
    /// MAJOR:MINOR of its file system
    pub file_system: String,
    /// Its inode number
    pub ino: u64,
    /// The size of a sector
    pub sector_bytes: u32,
}

/// Arguments of `luna detach`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  luna detach /srv/vms/web.raw
  luna detach /dev/mapper/luna-3f9a01c7-21532")]
pub struct DetachArgs {
    /// The disk file, or its device
    pub file: PathBuf,
}

/// Arguments of `luna grow`.
#[derive(Debug, Args)]
#[command(
    after_help = "Extend the LUN on the array first. Every host then reads the new size by itself. If a host does not see it, the command \
names this host and changes nothing. Guests keep running.

Examples:
  luna grow /srv/vms"
)]
pub struct GrowArgs {
    /// Mount point of the volume [default: the only Luna mount of this host]
    pub dir: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `luna dump`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  luna dump /dev/mapper/mpatha superblock
  luna dump /dev/mapper/mpatha group 3")]
pub struct DumpArgs {
    #[arg(value_name = "LUN", help = LUN_WITH_DIR_HELP)]
    pub lun: String,
    /// superblock, slots, group N, inode N, journal N, block N or path P
    #[arg(required = true, num_args = 1..=2, value_name = "WHAT")]
    pub what: Vec<String>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `luna serve`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  luna serve vms.img --create 64G --listen 0.0.0.0:10809 --export vms")]
#[command(group = clap::ArgGroup::new("where").required(true).args(["listen", "socket"]))]
pub struct ServeArgs {
    /// The file or block device to serve
    pub file: PathBuf,
    /// Listen on this TCP address; port 0 selects a free port and prints it
    #[arg(long, value_name = "ADDR:PORT")]
    pub listen: Option<String>,
    /// Listen on this Unix socket
    #[arg(long, value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Name of the export
    #[arg(long, default_value = "luna")]
    pub export: String,
    /// If FILE does not exist, create it as a sparse file of this size, for example 64G
    #[arg(long, value_name = "SIZE", value_parser = crate::size::parse)]
    pub create: Option<u64>,
    /// Reject writes
    #[arg(long)]
    pub read_only: bool,
    /// Unix socket for the commands ping, clients, fence NAME INCARNATION
    #[arg(long, value_name = "PATH")]
    pub control: Option<PathBuf>,
    /// Delay each reply by this time, for example 1ms or 200us. Requests overlap: this adds latency, not a queue
    #[arg(long, value_name = "TIME", default_value = "0", value_parser = crate::duration::parse)]
    pub delay: Duration,
    /// Delay of flushes and forced writes, for example 5ms [default: the value of --delay]
    #[arg(long, value_name = "TIME", value_parser = crate::duration::parse)]
    pub flush_delay: Option<Duration>,
    /// File that stores the fences; they must survive a reboot [default: FILE.fence]
    #[arg(long, value_name = "FILE")]
    pub fence_file: Option<PathBuf>,
    /// For tests: keep up to MIB of unflushed writes in memory; the control command power-cut SEED loses some of them
    #[arg(long, value_name = "MIB", hide = true, requires = "control")]
    pub power_cut_cache: Option<u64>,
}

/// Arguments of `luna demo`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "Examples:
  luna demo")]
pub struct DemoArgs {
    /// Working directory [default: a new temporary directory]
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Number of hosts, 3 to 16
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(3..=16))]
    pub hosts: u32,
    /// At the end, leave everything mounted and running, and print how to stop it
    #[arg(long)]
    pub keep: bool,
    /// Migrate a plain writer process even if QEMU is installed
    #[arg(long, hide = true)]
    pub no_vm: bool,
    /// Use one local directory instead of mounts, to test the demo itself
    #[arg(long, hide = true)]
    pub plain: bool,
}

/// Arguments of the hidden `luna demo-writer`.
#[derive(Debug, Args)]
pub struct WriterArgs {
    /// The disk file
    pub disk: PathBuf,
    /// Number of the first record to write
    pub from: u64,
}
