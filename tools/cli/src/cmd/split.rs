//! `luna split`: copies the blocks that an image inherits, so that it no longer depends on other versions ([`luna_client::snapshots`]).

use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::lun_check::require_lun_of;
use luna_client::progress::Progress;
use luna_client::size::human;
use luna_client::snapshots::attribute::{change, read};
use luna_format::attribute::{INHERITED, MakeAction, SPACE, Space};
use rustix::io::Errno;
use std::{
    path::{Path, PathBuf},
    time::Instant,
};

/// Arguments of `luna split`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Afterwards the image needs space for all of its data. The space of a deleted template or snapshot is freed once every \
image derived from it has been split, deleted or overwritten. You can interrupt the command and run it again, and a VM on any host can keep \
using the image.

Examples:
  luna split /srv/vms/web1.raw"
)]
pub struct SplitArgs {
    /// The disk image
    #[arg(value_name = "IMAGE")]
    pub disk: PathBuf,
}

/// Runs the command.
pub fn run(args: &SplitArgs) -> Result<()> {
    let disk = &args.disk;
    let _lun = require_lun_of(disk, None)?;
    let context = || format!("cannot split {}", escaped(disk));
    let progress = Progress::begin("copying", disk.metadata().with_context(context)?.len());
    require_space(disk)?;
    let mut at = "0".to_owned();
    loop {
        // a block, or "end", or "end PROOF" if the search began at 0
        at = String::from_utf8(read(disk, &format!("{INHERITED}{at}"))?)?;
        if at == "end" {
            at = "0".to_owned();
            continue;
        }
        let action = match at.strip_prefix("end ") {
            Some(proof) => MakeAction::EndSplit(proof),
            None => MakeAction::Split(at.parse().context("cannot parse the daemon's reply")?),
        };
        if let MakeAction::Split(block) = action {
            progress.set_position(block.saturating_mul(luna_format::BLOCK_U64));
        }
        let begun = Instant::now();
        let done = change(disk, action);
        // I/O to the image is blocked during the call, so leave it half of the time.
        std::thread::sleep(begun.elapsed());
        match done {
            Ok(()) if matches!(action, MakeAction::EndSplit(_)) => break,
            Ok(()) => {}
            // A snapshot or a rollback came in between.
            Err(Errno::STALE) => at = "0".to_owned(),
            Err(Errno::NOSPC) => bail!("{}: the volume is full; free up space, then run the command again to resume", context()),
            Err(Errno::INVAL) => bail!("{}: it is not a disk image; snapshots cannot be split", context()),
            Err(e) => return Err(e).with_context(context),
        }
    }
    Ok(())
}

/// Fails if copying the shared blocks would fill the volume.
fn require_space(disk: &Path) -> Result<()> {
    let space = String::from_utf8(read(disk, SPACE)?)?;
    let shared_bytes = Space::parse(&space).map_or(0, |space| space.shared);
    let volume = rustix::fs::statvfs(disk)?;
    let free = volume.f_bavail * volume.f_frsize;
    ensure!(
        shared_bytes < free,
        "cannot split {}: it shares {}, but the volume has only {} free",
        escaped(disk),
        human(shared_bytes),
        human(free)
    );
    Ok(())
}
