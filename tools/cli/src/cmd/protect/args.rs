//! The command line of `luna protect`.

use crate::cmd::backup::args::{MAX_KEEP_DAYS, period_counts};
use crate::cmd::replication::send::parse_interval;
use crate::values;
use anyhow::{Context, Result, ensure};
use luna_client::{local_time, switch};
use luna_inventory::jobs::JobKind;
use luna_protect::change::{Freezing, Settings, Switch};
use luna_protect::worker::Urgency;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

/// Arguments of `luna protect`.
#[derive(Debug, clap::Args)]
#[command(after_help = "A VM consists of what its definition in Proxmox VE or libvirt names. Without a definition, the disk images of \
a directory count as one VM. The policy is stored on the volume, and covers new VMs by itself. \
Options that you omit keep their values. The service luna-protect applies it, and must run on every host; 'luna setup' enables it.

Without options, the command shows the last snapshot, backup and recovery point of each VM, and exits with 1 if one needs attention.

Examples:
  luna protect /srv/vms/images --snapshots hourly=24,daily=7 --backup /mnt/backup
  luna protect /srv/vms/images --replicate b1:/srv/vms/replica --every 15min
  luna protect /srv/vms/images/105 --exclude
  luna protect /srv/vms/images/106 --exclude --disk scsi1
  luna protect /srv/vms")]
pub struct ProtectArgs {
    /// A VM as the report lists it, or a directory above [default: the only Luna mount]
    pub dir: Option<PathBuf>,
    /// Leave this directory, VM or disk image out of the policy above it
    #[arg(long, group = "action", group = "exclusion", requires = "dir", conflicts_with = "PolicyArgs")]
    pub exclude: bool,
    /// Remove the policy or the exclusion of this path; existing copies stay
    #[arg(long, group = "action", group = "exclusion", requires = "dir", conflicts_with = "PolicyArgs")]
    pub remove: bool,
    /// Apply --exclude or --remove to this disk of the VM, such as scsi1 or vdb
    #[arg(long, value_name = "LABEL", requires = "exclusion", value_parser = parse_label)]
    pub disk: Option<String>,
    /// Confirm that VMs and disks were removed on purpose, and that late or failed jobs outside a policy have ended
    #[arg(long, group = "action", requires = "dir", conflicts_with = "PolicyArgs")]
    pub forget: bool,
    /// Keep running the jobs that are due, for all mounts unless DIR is given; this is luna-protect.service
    #[arg(long, group = "action", conflicts_with_all = ["PolicyArgs", "json"])]
    pub serve: bool,
    #[command(flatten)]
    pub start: StartArgs,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub policy: PolicyArgs,
}

#[derive(Debug, clap::Args)]
pub struct StartArgs {
    /// Run the jobs that are due on this host, and wait for them
    #[arg(long, group = "action")]
    run: bool,
    /// Like --run, but also make the snapshots, backups and recovery points that are not due
    #[arg(long, group = "action")]
    now: bool,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Policy")]
#[group(requires = "dir")]
pub struct PolicyArgs {
    /// Keep this many snapshots, for example hourly=24,daily=7,weekly=4, or 'off'
    ///
    /// The snapshots are named IMAGE@protect.TIME, and lie in .luna-snapshots, except on Proxmox VE and Kubernetes. Counts are lowered only with --shorten.
    #[arg(long, value_name = "PERIOD=COUNT,...", value_parser = parse_switch::<luna_schedule::Policy>)]
    snapshots: Option<Switch<luna_schedule::Policy>>,
    /// Allow lower counts than the present ones, and delete the snapshots that exceed them
    #[arg(long, requires = "snapshots")]
    shorten: bool,
    /// Back up daily to this directory, which all hosts have mounted, or 'off'
    #[arg(long, value_name = "REPOSITORY", value_parser = parse_repository)]
    backup: Option<Switch<PathBuf>>,
    /// When the backups start, in local time [at first: 01:00]
    #[arg(long, value_name = "HH:MM", value_parser = parse_minute_of_day)]
    backup_at: Option<u16>,
    /// Keep the backups of this many days; only 'luna backup prune' can lower it [at first: 28]
    #[arg(long, value_name = "DAYS", value_parser = |text: &str| values::days::<u32>(text, MAX_KEEP_DAYS))]
    backup_keep: Option<u32>,
    /// Also keep this many weekly backups beyond those days [at first: 0]
    #[arg(long, value_name = "COUNT")]
    backup_keep_weekly: Option<u16>,
    /// Also keep this many monthly backups beyond those days [at first: 0]
    #[arg(long, value_name = "COUNT")]
    backup_keep_monthly: Option<u16>,
    /// Also keep this many yearly backups beyond those days [at first: 0]
    #[arg(long, value_name = "COUNT")]
    backup_keep_yearly: Option<u16>,
    /// Make a full backup of each VM every so many days, on a day of its own [at first: a differential one each week]
    #[arg(long, value_name = "DAYS", value_parser = |text: &str| values::days::<u16>(text, 180))]
    backup_chain: Option<u16>,
    /// Verify the stored backups of this volume for this long each day, or 'off' [at first: 2h]
    #[arg(long, value_name = "TIME", value_parser = |text: &str| if switch::is_off(text) { Ok(Duration::ZERO) } else { parse_interval(text) })]
    backup_verify: Option<Duration>,
    /// A shell command that root runs after each backup of a VM, with the directory of its backups in $LUNA_BACKUP_DIR, or 'off'
    ///
    /// $LUNA_VM has the path of the VM, such as images/100, and $LUNA_REPOSITORY has the repository.
    #[arg(long, value_name = "COMMAND", value_parser = parse_command)]
    after_backup: Option<Switch<String>>,
    /// Kill that command, and report it as failed, after this time [at first: 6h]
    #[arg(long, value_name = "TIME", value_parser = parse_interval)]
    after_backup_timeout: Option<Duration>,
    /// Compress the backups with zstd [at first: yes]
    #[arg(long)]
    compress: bool,
    /// Stop compressing them, as for a share that deduplicates
    #[arg(long, conflicts_with = "compress")]
    no_compress: bool,
    /// Replicate each VM to a directory below this one, or 'off'. Repeat it for further hosts of that site
    ///
    /// With a policy on images, the VM images/100 is replicated to DIR/100. The hosts are tried in turn.
    #[arg(long, value_name = "HOST:DIR")]
    replicate: Vec<String>,
    /// The time between two recovery points [at first: 15min]
    #[arg(long, value_name = "TIME", value_parser = parse_interval)]
    every: Option<Duration>,
    /// A shell command that leads to 'luna receive' instead of ssh, or 'off'. Then --replicate is only the directory
    #[arg(long, value_name = "COMMAND", value_parser = parse_command)]
    via: Option<Switch<String>>,
    /// Freeze the file systems of each guest for all its copies, through the QEMU guest agent [at first: no]
    #[arg(long)]
    freeze: bool,
    /// Freeze them only for backups
    #[arg(long, conflicts_with_all = ["freeze", "no_freeze"])]
    freeze_backups: bool,
    /// Stop freezing them
    #[arg(long, conflicts_with = "freeze")]
    no_freeze: bool,
    /// How many backups of this volume run at a time on all hosts together, and how many replications [at first: 2]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=64))]
    transfers: Option<u8>,
}

/// Arguments of the worker process.
#[derive(Debug, clap::Args)]
pub struct JobArgs {
    /// snapshot, backup or replication
    #[arg(value_parser = |text: &str| JobKind::ALL.into_iter().find(|kind| kind.name() == text).context("unknown job"))]
    pub kind: JobKind,
    /// The VM
    pub dir: PathBuf,
    /// Read the part of the catalog that concerns it from the standard input
    #[arg(long)]
    pub excerpt: bool,
    #[command(flatten)]
    pub start: StartArgs,
}

/// Arguments of the process that looks after a repository.
#[derive(Debug, clap::Args)]
pub struct UpkeepArgs {
    /// The mount point of the volume, or a directory on it
    pub dir: PathBuf,
    /// The repository
    pub repository: PathBuf,
    /// Verify backups, instead of updating the inventory
    #[arg(long)]
    pub verify: bool,
    /// Run the commands that follow the backups instead
    #[arg(long, conflicts_with = "verify")]
    pub after_backup: bool,
}

fn parse_switch<T: FromStr<Err: Into<anyhow::Error>>>(text: &str) -> Result<Switch<T>> {
    if switch::is_off(text) { Ok(Switch::Off) } else { text.parse().map(Switch::On).map_err(Into::into) }
}

/// A directory may be called `none` or `0`.
fn parse_repository(text: &str) -> Result<Switch<PathBuf>> {
    if text != "off" && PathBuf::from(text).is_dir() { Ok(Switch::On(text.into())) } else { parse_switch(text) }
}

/// `false` is a command.
fn parse_command(text: &str) -> Result<Switch<String>> {
    if text == "false" { Ok(Switch::On(text.into())) } else { parse_switch(text) }
}

fn parse_label(text: &str) -> Result<String> {
    ensure!(!text.is_empty() && !text.contains(['/', '.']), "expected the label of a disk, such as scsi1 or vdb");
    Ok(text.to_owned())
}

fn parse_minute_of_day(text: &str) -> Result<u16> {
    let time = local_time::parse_time_of_day(text).context("expected a time of day such as 01:30")?;
    Ok(time.hour() as u16 * 60 + time.minute() as u16)
}

impl ProtectArgs {
    /// See [`crate::looking`].
    pub fn only_looks(&self) -> bool {
        let has_action = self.exclude || self.remove || self.forget || self.serve || self.start.urgency().is_some();
        !has_action && self.policy.settings().is_ok_and(|settings| settings == Settings::default())
    }
}

impl StartArgs {
    pub fn urgency(&self) -> Option<Urgency> {
        self.now.then_some(Urgency::Now).or(self.run.then_some(Urgency::IfDue))
    }
}

impl PolicyArgs {
    pub fn settings(&self) -> Result<Settings> {
        let is_off = self.replicate.iter().any(|target| switch::is_off(target));
        ensure!(!is_off || self.replicate.len() == 1, "'--replicate off' cannot be combined with a target");
        let targets = self.replicate.iter().flat_map(|text| values::replication_targets(text)).collect();
        let freezing = [(self.freeze, Freezing::Always), (self.freeze_backups, Freezing::ForBackups), (self.no_freeze, Freezing::Never)];
        Ok(Settings {
            shortens: self.shorten,
            snapshots: self.snapshots.clone(),
            backup: self.backup.clone(),
            backup_minute: self.backup_at,
            backup_keep_days: self.backup_keep,
            backup_chain_days: self.backup_chain,
            backup_keep_periods: period_counts([self.backup_keep_weekly, self.backup_keep_monthly, self.backup_keep_yearly]),
            after_backup: self.after_backup.clone(),
            after_backup_timeout: self.after_backup_timeout,
            verify_budget: self.backup_verify,
            compress: (self.compress || self.no_compress).then_some(self.compress),
            replication: (!self.replicate.is_empty()).then_some(if is_off { Switch::Off } else { Switch::On(targets) }),
            interval: self.every,
            via: self.via.clone(),
            freeze: freezing.into_iter().find_map(|(is_given, freezing)| is_given.then_some(freezing)),
            transfers: self.transfers,
        })
    }
}
