//! `luna attach`: a disk file as a block device that the kernel serves. The daemon does the work (`node/src/commands/attach/mod.rs`).

use crate::{away::require_lun_of, cli::AttachArgs, cli::LoopDeviceArgs, control, mounts};
use anyhow::{Context, Result, bail, ensure};
use indicatif::ProgressBar;
use luna_control::{Command, disks::Attachment};
use luna_node::disks::slow_way;
use std::{os::unix::fs::MetadataExt, path::Path, path::PathBuf, time::Duration};

/// Time limit of one request. The daemon may wait for a lock of another host.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

/// A file on a Luna mount.
pub(super) struct Disk {
    pub(super) mount: PathBuf,
    pub(super) ino: u64,
    /// Below the mount point.
    path: String,
}

impl Disk {
    pub(super) fn find(file: &Path) -> Result<Self> {
        let shown = file.display();
        let full = file.canonicalize().with_context(|| format!("cannot find {shown}"))?;
        let mount = mounts::above(&full)?.with_context(|| format!("{shown} is not on a Luna mount"))?.dir;
        let meta = full.metadata().with_context(|| format!("cannot read {shown}"))?;
        ensure!(meta.is_file(), "{shown} is not a regular file");
        let path = full.strip_prefix(&mount)?.to_string_lossy().into_owned();
        ensure!(!path.contains('\n'), "{shown} has a line break in its name; rename it");
        Ok(Self { mount, ino: meta.ino(), path })
    }
}

/// The inode number in the name of a device: `luna-VOLUME-INODE`, perhaps with another number.
pub(super) fn inode_of(device: &str) -> Option<u64> {
    device.split('-').nth(2)?.parse().ok()
}

/// Runs as the child process of the daemon.
pub fn make_loop_device(args: &LoopDeviceArgs) {
    let LoopDeviceArgs { dir, path, file_system, ino, sector_bytes } = args;
    slow_way::serve(&slow_way::Wanted { dir, path, file_system, ino: *ino, sector_bytes: *sector_bytes });
}

/// Runs the command.
pub fn run(args: &AttachArgs) -> Result<()> {
    let _lun = require_lun_of(&args.file, None)?;
    let disk = Disk::find(&args.file)?;
    if args.show {
        let disks = control::status(&disk.mount)?.fields.disks;
        disks.iter().filter(|attached| inode_of(&attached.device) == Some(disk.ino)).for_each(|attached| println!("{}", attached.device));
        return Ok(());
    }
    let Disk { ino, path, .. } = disk;
    let command = if args.direct { Command::AttachDirect { ino, path } } else { Command::Attach { ino, path } };
    let mut bar: Option<ProgressBar> = None;
    loop {
        let reply = control::ask_recent(&disk.mount, &command, TIMEOUT);
        let reply = reply.with_context(|| format!("cannot attach {}", args.file.display()))?;
        match reply.fields {
            Some(Attachment::Done { device, warning, .. }) => {
                bar.iter().for_each(ProgressBar::finish_and_clear);
                println!("{device}");
                if let Some(warning) = warning {
                    eprintln!("luna: {}: {warning}", args.file.display());
                }
                return Ok(());
            }
            Some(Attachment::Preparing { prepared_bytes, bytes }) => {
                let bar = bar.get_or_insert_with(|| ProgressBar::new(bytes).with_style(super::bar_style("writing zeroes")));
                bar.set_position(prepared_bytes);
            }
            None => bail!("cannot parse the reply of the daemon: {}", reply.json),
        }
    }
}
