//! The command line of `luna backup`.

use crate::cmd::overrides::{OVERRIDES, VmOverrides};
use crate::values;
use anyhow::Result;
use luna_backup::catalog::Catalog;
use luna_backup::long_term::{Counts, Period};
use luna_backup::mounted::Mounted;
use luna_backup::repository::Repository;
use luna_backup::selector::Selector;
use luna_client::failure::one_line;
use luna_client::lun_check::require_lun_of;
use luna_client::progress;
use luna_guests::Host;
use luna_guests::recovery::NewVm;
use luna_inventory::jobs::JobStore;
use luna_inventory::vms::Description;
use luna_inventory::vms::selection::is_plain_word;
use std::path::PathBuf;
use std::time::Duration;

/// The longest retention: a century.
pub const MAX_KEEP_DAYS: u32 = 36_500;

/// The weekly, monthly and yearly counts that are given.
pub fn period_counts(counts: [Option<u16>; 3]) -> Counts {
    Period::ALL.into_iter().zip(counts).filter_map(|(period, count)| Some((period, count?))).collect()
}

/// Arguments of `luna backup`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "A repository is a directory on other storage, such as an NFS share. It holds plain qcow2 files, which qemu-img can \
restore without Luna. To back up all VMs every night, use 'luna protect DIR --backup REPOSITORY'.

A word that is the name of one VM and the path of another is refused. ./PATH is always a path from the root of the volume.

Examples:
  luna backup run /srv/vms/images --to /mnt/backup
  luna backup list /mnt/backup
  luna backup restore /mnt/backup 100 --at yesterday --replace --register
  luna backup restore /mnt/backup web --as web-test
  luna backup mount /mnt/backup 100 /mnt/view"
)]
pub struct BackupArgs {
    #[command(subcommand)]
    pub action: Action,
}

#[derive(Debug, clap::Subcommand)]
pub enum Action {
    /// Back up VMs while they run, and delete their expired backups
    #[command(after_help = "Images that you name one by one form one VM, which is named after the first. \
After a run, 'luna status' expects a backup every day. Once one is late or the VM is deleted, 'luna protect DIR --forget' ends that.

Examples:
  luna backup run /srv/vms --to /mnt/backup
  luna backup run /srv/vms/web --to /mnt/backup --full")]
    Run(RunArgs),
    /// List the backups, and check that their files are present
    #[command(after_help = "Examples:
  luna backup list /mnt/backup
  luna backup list /mnt/backup web")]
    List(Selection),
    /// Read the backups, and compare them with their checksums
    #[command(after_help = "Examples:
  luna backup verify /mnt/backup
  luna backup verify /mnt/backup web")]
    Verify(Selection),
    /// Restore a disk, a VM or all VMs of a volume
    #[command(after_help = "This is the same command as 'luna vm restore'. If it is interrupted, run it again before you start the VM.

Examples:
  luna backup restore /mnt/backup web --at yesterday --replace --register
  luna backup restore /mnt/backup web --as web-test
  luna backup restore /mnt/backup --into /srv/vms --register")]
    Restore(RestoreArgs),
    /// Show the disks of a backup read-only in a directory, to fetch single files; end it with umount
    #[command(after_help = "Examples:
  luna backup mount /mnt/backup web /mnt/view --at yesterday --allow-other")]
    Mount(MountArgs),
    /// Delete expired backups, or change the retention, for one volume at a time
    #[command(
        after_help = "Specify a VM by its path. Its name or ID works only with --removed-vms, and then selects only removed guests. \
With a VM and --removed-vms, the counts apply only to its removed guests, and its present guest keeps its backups and its retention. For a \
directory or a volume, the counts apply to all guests.

Examples:
  luna backup prune /mnt/backup --volume /srv/vms --keep 14 --dry-run
  luna backup prune /mnt/backup --volume /srv/vms --removed-vms
  luna backup prune /mnt/backup payroll --removed-vms --keep 1 --keep-yearly 0"
    )]
    #[command(mut_arg("vm", |arg| arg.help("The path of a VM or of a directory of VMs, or with --removed-vms the ID or name of a guest; an absolute path also selects its volume [default: all]")))]
    Prune(PruneArgs),
    /// Keep a backup of each selected VM beyond its retention
    #[command(after_help = "Examples:
  luna backup hold /mnt/backup --at 2026-12-20
  luna backup hold /mnt/backup web")]
    Hold(HoldArgs),
    /// Let held backups expire again, for one volume at a time
    #[command(after_help = "Examples:
  luna backup release /mnt/backup web")]
    Release {
        #[command(flatten)]
        args: HoldArgs,
        /// Also release the backups of unfinished restores, which you have given up
        #[arg(long)]
        restores: bool,
    },
    /// Accept a directory as a repository: after its share was replaced, or although it is on the system disk
    #[command(after_help = "Examples:
  luna backup init /mnt/backup")]
    Init {
        /// The directory
        repository: PathBuf,
    },
}

#[derive(Debug, clap::Args)]
pub struct RunArgs {
    /// VMs, directories with VMs, or the images of one VM
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<PathBuf>,
    /// The repository
    #[arg(long, value_name = "DIR")]
    pub to: PathBuf,
    /// Keep the backups of this many days; only 'prune' can lower it [default: unchanged, at first 28]
    #[arg(long, value_name = "DAYS", value_parser = |text: &str| values::days::<u32>(text, MAX_KEEP_DAYS))]
    pub keep: Option<u32>,
    /// Make a full backup after this many backups [default: a differential one after 7]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=366))]
    pub chain: Option<u16>,
    /// Make a full backup now, which builds on no other file
    #[arg(long, conflicts_with = "chain")]
    pub full: bool,
    /// Compress the backups with zstd, which is the default
    #[arg(long)]
    pub compress: bool,
    /// Do not compress them, as for a share that deduplicates
    #[arg(long, conflicts_with = "compress")]
    pub no_compress: bool,
    /// How often you run this command, so that 'luna status' can report a late backup [default: unchanged, at first 1d]
    #[arg(long, value_name = "TIME", value_parser = values::long_time)]
    pub expect_every: Option<Duration>,
    /// Accept an image even if its VM writes to an overlay on it, whose data the copy then lacks
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    pub ignore_overlays: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, clap::Args)]
pub struct Selection {
    /// The repository
    pub repository: PathBuf,
    /// The ID, name or path of a VM, one of its disks, or a directory of VMs; an absolute path also selects its volume [default: all]
    pub vm: Option<PathBuf>,
    /// Only the backups of this volume: its label, its mount point, or at least the first 8 characters of its UUID
    #[arg(long)]
    pub volume: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

impl Selection {
    pub fn catalog(&self) -> Result<Catalog> {
        Catalog::read(Repository::at(&self.repository)?)
    }

    /// For the commands that change a repository: the guests of its volumes on this host, if the VM is given as a plain word.
    pub fn present_guests(&self, catalog: &Catalog) -> Vec<Description> {
        if !self.vm.as_deref().is_some_and(is_plain_word) {
            return Vec::new();
        }
        let read = |root: PathBuf| {
            let _lun = require_lun_of(&root, None)?;
            Host::default().known_guests(&JobStore::holding(&root)?.0)
        };
        let warn = |error: &anyhow::Error| progress::warn(format!("cannot tell which guest has this name now: {}", one_line(error)));
        let mut mounted = Mounted::find().answered();
        mounted.retain(|volume, _| catalog.last_backup_ms(volume).is_some());
        mounted.into_values().flat_map(|root| read(root).inspect_err(warn).unwrap_or_default()).collect()
    }

    pub fn selector<'a>(&'a self, catalog: &'a Catalog) -> Selector<'a> {
        Selector { catalog, vm: self.vm.as_deref(), volume: self.volume.as_deref(), guests: &[] }
    }
}

#[derive(Debug, clap::Args)]
pub struct MountArgs {
    /// The repository
    pub repository: PathBuf,
    /// The ID, name or path of a VM, or one of its disks
    pub vm: PathBuf,
    /// An empty or new directory, which stands for the root of the volume
    pub dir: PathBuf,
    /// The name of a backup, a time or a day, as for 'restore' [default: the newest]
    #[arg(long, value_name = "BACKUP")]
    pub at: Option<String>,
    /// The volume of the VM, as for 'restore'
    #[arg(long)]
    pub volume: Option<PathBuf>,
    /// Let libvirt's QEMU read the images, and the users who could read them on the volume
    #[arg(long)]
    pub allow_other: bool,
    /// Mount a backup even if it has failed its verification
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    pub ignore_checksums: bool,
    /// Show what would be mounted
    #[arg(long)]
    pub dry_run: bool,
    /// Stay in the foreground until the directory is unmounted, and print read errors
    #[arg(long)]
    pub foreground: bool,
    /// This is the background process, which closes its output once the backup is mounted
    #[arg(long, hide = true)]
    pub detached: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    pub selection: Selection,
    /// The directory that stands for the root of the volume [default: its mount point, so the files return to their old paths]
    #[arg(long, value_name = "DIR")]
    pub into: Option<PathBuf>,
    /// The name or number of a backup, 'latest', a time such as '2026-12-27 11:30', or a day such as 2026-12-27 or yesterday [default: the newest]
    ///
    /// A time can also be written as 18:47, as '18:47 +01:00', or as in the name of a snapshot (2026-12-28-202553Z). It chooses the last
    /// backup up to that time, and a day chooses the last backup up to its end.
    #[arg(long, value_name = "BACKUP")]
    pub at: Option<String>,
    /// Replace files that have other content, and keep that content as the snapshot FILE@before-BACKUP
    #[arg(long)]
    pub replace: bool,
    /// Define the restored guests in Proxmox VE or libvirt on this host; with --replace, even if they are defined already
    #[arg(long)]
    pub register: bool,
    /// Create a new VM with this name or ID beside the original, with disks of its own and no network; --into is then its directory
    #[arg(long = "as", value_name = "NAME", value_parser = NewVm::parse_name, requires = "vm")]
    pub new_name: Option<String>,
    /// Also restore the VMs that had been deleted from the volume
    #[arg(long)]
    pub removed_vms: bool,
    /// Show what would be restored and how much space that needs, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Start even if the space does not seem to suffice
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    pub ignore_space: bool,
    /// Restore even if a checksum is wrong
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    pub ignore_checksums: bool,
    #[command(flatten)]
    pub overrides: VmOverrides,
    /// The same as --ignore-checksums --ignore-overlays
    #[arg(long, help_heading = OVERRIDES, hide_short_help = true)]
    pub force: bool,
}

#[derive(Debug, clap::Args)]
pub struct PruneArgs {
    #[command(flatten)]
    pub selection: Selection,
    /// Keep the backups of this many days from now on
    #[arg(long, value_name = "DAYS", value_parser = |text: &str| values::days::<u32>(text, MAX_KEEP_DAYS))]
    pub keep: Option<u32>,
    /// Keep this many weekly backups beyond those days from now on
    #[arg(long, value_name = "COUNT")]
    pub keep_weekly: Option<u16>,
    /// Keep this many monthly backups beyond those days from now on
    #[arg(long, value_name = "COUNT")]
    pub keep_monthly: Option<u16>,
    /// Keep this many yearly backups beyond those days from now on
    #[arg(long, value_name = "COUNT")]
    pub keep_yearly: Option<u16>,
    /// Also delete expired backups that hold the last copy of a disk that has left its VM
    #[arg(long)]
    pub removed_disks: bool,
    /// Also delete the expired backups of VMs that were deleted and forgotten, whose ID or path was reused, or that a new volume has taken over
    #[arg(long)]
    pub removed_vms: bool,
    /// Show what would be deleted, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, clap::Args)]
pub struct HoldArgs {
    #[command(flatten)]
    pub selection: Selection,
    /// The name of a backup, a time or a day, as for 'restore' [default: hold the newest, or release all that no restore needs]
    #[arg(long, value_name = "BACKUP")]
    pub at: Option<String>,
}
