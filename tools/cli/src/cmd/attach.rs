//! `luna attach`: makes a disk image available as a block device that bypasses FUSE. The daemon does the work (`node/src/commands/attach/mod.rs`).

use anyhow::{Context, Result, anyhow, ensure};
use luna_client::attach::{Image, parse_holder};
use luna_client::escape::escaped;
use luna_client::lun_check::require_lun_of;
use luna_client::refusal::Refusal;
use luna_control::command::{AttachOptions, LockMode};
use luna_control::reply::FailureKind;
use luna_node::disks::{device_helper, loop_path};
use std::path::PathBuf;

/// Arguments of `luna attach`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Prints the path of the device, which is the same on every host. Open it without caching (in QEMU: host_device with \
cache=none). An image can be attached on several hosts at the same time, which allows live migration. Snapshots cannot be attached.

The lock prevents a VM from being started twice. Until the image is detached, it refuses another exclusive lock, and a QEMU that opens the \
file for writing, on every host. Use '--lock shared' on the destination of a live migration. If the image is already attached on this host, the \
command without --lock only resizes the device, which keeps its lock. With a lock, it fails if the device already exists with --bypass-writes \
and you omit that option.

The image may be thin-provisioned and have snapshots. If the LUN is a block device with persistent reservations, reads of written blocks \
bypass FUSE and run at the speed of the LUN. Writes and discards go through FUSE. Run the command again after enlarging the image.

With --bypass-writes, overwrites of written blocks bypass FUSE too. Such a device does not support discard, and a write can fail when a path \
to the LUN is added, so the VM must pause on write errors (in QEMU: werror=stop). A device keeps its mode until it is detached.

Examples:
  luna attach /srv/vms/web.raw
  luna attach --lock shared --bypass-writes /srv/vms/db.raw"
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
    /// Lock the image against other writers on all hosts until it is detached [default: exclusive]
    #[arg(long, value_name = "MODE")]
    pub lock: Option<Lock>,
    /// Who holds the lock, such as the name of a VM. The holder can repeat its request on this host; refusals show its name
    #[arg(long, value_name = "TEXT", value_parser = parse_holder)]
    pub holder: Option<String>,
    /// Only print the device, or nothing if the image is not attached on this host
    #[arg(long, conflicts_with_all = ["direct", "bypass_writes", "lock", "holder"])]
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
    /// Neither take nor test a lock; nothing then keeps a second VM from corrupting the image
    None,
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
    let _ = luna_supervisor::signals::act_as_daemon(None);
    loop_path::serve(&loop_path::BackingFile { dir, path, file_system, ino: *ino, sector_bytes: *sector_bytes });
}

/// Runs as the child process of the daemon.
pub fn change_device(change: &str) {
    let _ = luna_supervisor::signals::act_as_daemon(None);
    device_helper::serve(change);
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

fn lock_mode(args: &AttachArgs, image: &Image) -> Result<Option<LockMode>> {
    Ok(match args.lock {
        // A resize leaves the lock to the VM that has the device.
        None if args.holder.is_none() && image.attachment()?.is_some() => None,
        None | Some(Lock::Exclusive) => Some(LockMode::Exclusive),
        Some(Lock::Shared) => Some(LockMode::Shared),
        Some(Lock::Read) => Some(LockMode::Read),
        Some(Lock::None) => {
            ensure!(args.holder.is_none(), "--holder names the holder of a lock, so it cannot be used with --lock none");
            None
        }
    })
}

/// Tells those who have not chosen a mode that there are others.
fn with_advice(error: anyhow::Error, args: &AttachArgs) -> anyhow::Error {
    if args.lock.is_some() || Refusal::kind_of(&error) != Some(FailureKind::Locked) {
        return error;
    }
    anyhow!("{error:#}. On the destination of a live migration, use --lock shared")
}

/// Runs the command.
pub fn run(args: &AttachArgs) -> Result<()> {
    let _lun = require_lun_of(&args.file, None)?;
    let image = Image::find(&args.file)?;
    if args.show {
        print_device(args, image.attachment()?.map(|disk| disk.device).as_deref());
        return Ok(());
    }
    let lock = lock_mode(args, &image)?;
    let options = AttachOptions { direct: args.direct, bypass_writes: args.bypass_writes, lock, holder: args.holder.clone() };
    let device = image.attach(options).map_err(|error| with_advice(error, args));
    let device = device.with_context(|| format!("cannot attach {}", escaped(&args.file)))?;
    print_device(args, Some(&device.device));
    if let Some(warning) = device.warning {
        eprintln!("luna: {}: {}", escaped(&args.file), escaped(warning));
    }
    Ok(())
}
