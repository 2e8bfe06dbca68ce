//! `luna attach`: makes a disk image available as a block device that bypasses FUSE. The daemon does the work (`node/src/commands/attach/mod.rs`).

use crate::output::terminal::bar_style;
use anyhow::{Context, Result, bail, ensure};
use indicatif::ProgressBar;
use luna_client::escape::escaped;
use luna_client::lun_check::require_lun_of;
use luna_client::{daemon, mounts};
use luna_control::command::{AttachOptions, LockMode};
use luna_control::{Command, disks::Attachment};
use luna_node::disks::loop_path;
use std::{os::unix::fs::MetadataExt, path::Path, path::PathBuf, time::Duration};

/// Time limit of one request. The daemon may wait for a lock of another host.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

/// Arguments of `luna attach`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Prints the path of the device, which is the same on every host. Open it without caching (in QEMU: host_device with \
cache=none). An image can be attached on several hosts at the same time, which allows live migration. Snapshots cannot be attached.

Only --lock prevents a VM from being started twice. Until the image is detached, it refuses '--lock exclusive', and a QEMU that opens the file \
for writing, on every host. Use 'exclusive' to start a VM, and 'shared' on the destination of a live migration. With --lock, the command also \
fails if the device already exists with --bypass-writes and you omit that option.

The image may be thin-provisioned and have snapshots. If the LUN is a block device with persistent reservations, reads of written blocks \
bypass FUSE and run at the speed of the LUN. Writes and discards go through FUSE. Run the command again after enlarging the image.

With --bypass-writes, overwrites of written blocks bypass FUSE too. Such a device does not support discard, and a write can fail when a path \
to the LUN is added, so the VM must pause on write errors (in QEMU: werror=stop). A device keeps its mode until it is detached.

Examples:
  luna attach /srv/vms/web.raw
  luna attach --lock exclusive --bypass-writes /srv/vms/db.raw"
)]
pub struct AttachArgs {
    /// The disk image, on a Luna mount
    #[arg(value_name = "IMAGE")]
    pub file: PathBuf,
    /// Fail unless FUSE bypass is possible
    #[arg(long)]
    pub direct: bool,
    /// Let overwrites bypass FUSE too; the device then does not support discard, and the VM needs werror=stop
    #[arg(long)]
    pub bypass_writes: bool,
    /// Lock the image against other writers on all hosts until it is detached
    #[arg(long, value_name = "MODE")]
    pub lock: Option<Lock>,
    /// Only print the device, or nothing if the image is not attached on this host
    #[arg(long, conflicts_with_all = ["direct", "bypass_writes", "lock"])]
    pub show: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// The value of `--lock`.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Lock {
    /// Fail if the image is already locked
    Exclusive,
    /// Share the lock with those who hold it
    Shared,
    /// For a read-only disk or a backing file: fail if the image is locked for writing
    Read,
}

/// A file on a Luna mount.
pub(super) struct Disk {
    pub(super) mount: PathBuf,
    pub(super) ino: u64,
    /// Below the root of the volume.
    path: String,
}

impl Disk {
    pub(super) fn find(file: &Path) -> Result<Self> {
        let shown = escaped(file);
        let full = file.canonicalize().with_context(|| format!("cannot find {shown}"))?;
        let mount = mounts::above(&full)?.with_context(|| format!("{shown} is not on a Luna mount"))?;
        let meta = full.metadata().with_context(|| format!("cannot read {shown}"))?;
        ensure!(meta.is_file(), "{shown} is not a regular file");
        let path = mount.path_from_root(&full).to_string_lossy().into_owned();
        Ok(Self { mount: mount.dir, ino: meta.ino(), path })
    }
}

/// The inode number in the name of a device: `luna-VOLUME-INODE`, perhaps with another number.
pub(super) fn inode_of(device: &str) -> Option<u64> {
    device.split('-').nth(2)?.parse().ok()
}

/// Arguments of the process that makes the loop device of an attached image.
#[derive(Debug, clap::Args)]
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

/// Runs as the child process of the daemon.
pub fn make_loop_device(args: &LoopDeviceArgs) {
    let LoopDeviceArgs { dir, path, file_system, ino, sector_bytes } = args;
    let _ = crate::daemon::signals::act_as_daemon(None);
    loop_path::serve(&loop_path::BackingFile { dir, path, file_system, ino: *ino, sector_bytes: *sector_bytes });
}

/// The output of `--json`.
#[derive(serde::Serialize)]
struct AttachJson<'a> {
    format: u32,
    image: &'a str,
    device: Option<&'a str>,
}

fn print_device(args: &AttachArgs, device: Option<&str>) {
    if args.json {
        crate::output::print_json(&AttachJson { format: 1, image: &args.file.to_string_lossy(), device });
    } else if let Some(device) = device {
        println!("{device}");
    }
}

/// Runs the command.
pub fn run(args: &AttachArgs) -> Result<()> {
    let _lun = require_lun_of(&args.file, None)?;
    let disk = Disk::find(&args.file)?;
    if args.show {
        let disks = daemon::status(&disk.mount)?.fields.disks;
        print_device(args, disks.iter().map(|attached| attached.device.as_str()).find(|device| inode_of(device) == Some(disk.ino)));
        return Ok(());
    }
    let Disk { ino, path, .. } = disk;
    let lock = args.lock.map(|lock| match lock {
        Lock::Exclusive => LockMode::Exclusive,
        Lock::Shared => LockMode::Shared,
        Lock::Read => LockMode::Read,
    });
    let options = AttachOptions { direct: args.direct, bypass_writes: args.bypass_writes, lock };
    let command = Command::Attach { ino, path, options };
    let mut bar: Option<ProgressBar> = None;
    loop {
        let reply = daemon::ask_recent(&disk.mount, &command, TIMEOUT);
        let reply = reply.with_context(|| format!("cannot attach {}", escaped(&args.file)))?;
        match reply.fields {
            Some(Attachment::Done { device, warning, .. }) => {
                bar.iter().for_each(ProgressBar::finish_and_clear);
                print_device(args, Some(&device));
                if let Some(warning) = warning {
                    eprintln!("luna: {}: {}", escaped(&args.file), escaped(warning));
                }
                return Ok(());
            }
            Some(Attachment::Preparing { prepared_bytes, bytes }) => {
                let bar = bar.get_or_insert_with(|| ProgressBar::new(bytes).with_style(bar_style("writing zeroes")));
                bar.set_position(prepared_bytes);
            }
            None => bail!("cannot parse the daemon's reply: {}", reply.json),
        }
    }
}
