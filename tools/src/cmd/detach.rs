//! `luna detach`: removes the block device that `luna attach` has made. The daemon does the work (`node/src/commands/attach/detach.rs`).

use super::attach::{Disk, TIMEOUT, inode_of};
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::{daemon, mounts};
use luna_control::{Command, disks::Detached};
use std::path::{Path, PathBuf};

/// Arguments of `luna detach`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  luna detach /srv/vms/web.raw
  luna detach /dev/mapper/luna-3f9a01c7-21532")]
pub struct DetachArgs {
    /// The disk image, or its block device
    #[arg(value_name = "IMAGE")]
    pub file: PathBuf,
}

/// Runs the command.
pub fn run(args: &DetachArgs) -> Result<()> {
    let is_device = args.file.parent() == Some(Path::new("/dev/mapper"));
    let (mount, ino) = if is_device { find_device(&args.file)? } else { Disk::find(&args.file).map(|disk| (disk.mount, disk.ino))? };
    let answer = daemon::ask_with_timeout::<Detached>(&mount, &Command::Detach(ino), TIMEOUT);
    answer.map(drop).with_context(|| format!("cannot detach {}", escaped(&args.file)))
}

/// The mount that has made a device, and the inode of its file. That may have no name any more.
fn find_device(device: &Path) -> Result<(PathBuf, u64)> {
    let has_it = |mount: mounts::Mount| {
        let disks = daemon::status(&mount.dir).ok()?.fields.disks;
        Some((mount.dir, inode_of(&disks.iter().find(|disk| Path::new(&disk.device) == device)?.device)?))
    };
    let found = mounts::all_luna()?.into_iter().find_map(has_it);
    found.with_context(|| format!("{} is not an attached image on this host; 'luna status' lists the attached images", escaped(device)))
}
