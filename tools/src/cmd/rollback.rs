//! `luna rollback`: reverts an image to one of its snapshots ([`super::versions`]).

use super::versions::{
    attribute::explain,
    names::{dir_of, is_snapshot_beside, snapshot_of},
    source::{Source, look_up},
};
use crate::lun_check::{Patience, require_lun_of};
use anyhow::{Context, Result, bail, ensure};
use luna_format::attribute::MAKE;
use rustix::{fs::XattrFlags, io::Errno};
use std::path::{Path, PathBuf};

/// Arguments of `luna rollback`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The image must not be open or attached on any host. Its current content is lost, so take a snapshot first if you want \
to keep it. Other snapshots are not affected.

Examples:
  luna rollback /srv/vms/web.raw /srv/vms/web.raw@before-upgrade"
)]
pub struct RollbackArgs {
    /// The disk image
    #[arg(value_name = "IMAGE")]
    pub disk: PathBuf,
    /// A snapshot of this or another image: its path, or just NAME for IMAGE@NAME in the image's directory
    pub snapshot: PathBuf,
    #[command(flatten)]
    pub patience: Patience,
}

/// Runs the command.
pub fn run(args: &RollbackArgs) -> Result<()> {
    let _lun = require_lun_of(&args.disk, Some(args.patience))?;
    let disk = &args.disk;
    let snapshot = &snapshot_of(disk, &args.snapshot).unwrap_or_else(|| args.snapshot.clone());
    let context = || format!("cannot roll {} back to {}", disk.display(), snapshot.display());
    let source = Source::open(snapshot).map_err(|e| {
        let others = snapshots_of(disk);
        let known = if others.is_empty() { String::new() } else { format!("; its snapshots are: {}", others.join(", ")) };
        anyhow::anyhow!("{}{known}", crate::failure::one_line(&e.context(format!("cannot roll {} back", disk.display()))))
    })?;
    let shown = disk.display();
    let kept = snapshot.display();
    if look_up(disk).is_err_and(|e| e == Errno::NOENT) {
        bail!("{shown} does not exist; to create it from {kept}, run: luna clone {kept} {shown}");
    }
    ensure!(!is_snapshot_beside(disk, snapshot), "{shown} is a snapshot; the image comes first: luna rollback {kept} {shown}");
    let token = source.token()?;
    source.require_mount_of(disk).with_context(context)?;
    let done = set(disk, "rollback", &token);
    done.map_err(|e| explain(e, disk, snapshot, std::slice::from_ref(disk))).with_context(context)
}

/// The names of the snapshots in the directory of an image.
fn snapshots_of(disk: &Path) -> Vec<String> {
    let start = format!("{}@", disk.file_name().unwrap_or_default().to_string_lossy());
    let files = dir_of(disk).read_dir().into_iter().flatten().flatten();
    let mut names: Vec<String> =
        files.filter_map(|file| Some(file.file_name().to_string_lossy().strip_prefix(&start)?.to_owned())).collect();
    names.sort();
    names
}

fn set(target: &Path, what: &str, token: &[u8]) -> rustix::io::Result<()> {
    rustix::fs::setxattr(target, MAKE, &[what.as_bytes(), b" ", token].concat(), XattrFlags::empty())
}
