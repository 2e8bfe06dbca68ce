//! The place of a new disk: it must be on a Luna mount, and leave space for the guests.

use super::part;
use crate::{mounts, size::human};
use anyhow::{Context, Result, bail, ensure};
use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// An import stops before the volume has less free space than this part of its size: a full volume stops all guests.
const KEPT_PART: u64 = 100;

/// Time in which the space of a deleted file becomes free, for example of what an interrupted import has left.
const FREEING: Duration = Duration::from_secs(5);

/// The path, if it is on a Luna mount.
pub(super) fn on_luna(target: PathBuf) -> Result<PathBuf> {
    if mounts::above(&target)?.is_some() {
        return Ok(target);
    }
    // probably the volume is not mounted, and the disk would fill the root file system
    let known: Vec<String> = mounts::all_luna()?.iter().map(|m| m.dir.display().to_string()).collect();
    let existing = if known.is_empty() { "mount the volume first".into() } else { format!("this host has {}", known.join(", ")) };
    bail!("{} is not on a Luna mount: {existing} ('qemu-img convert' writes to other file systems)", target.display())
}

/// Fails if an import of `needed` bytes would fill the volume.
pub(super) fn require_space(source: &str, needed: u64, target: &Path) -> Result<()> {
    let begun = Instant::now();
    loop {
        let (free, kept) = space(target)?;
        let free = free.saturating_sub(kept);
        if needed <= free {
            return Ok(());
        }
        let is_final = begun.elapsed() > FREEING;
        ensure!(!is_final, "{source} has {} of data, and the volume has room for {} only", human(needed), human(free));
        std::thread::sleep(FREEING / 20);
    }
}

/// Free space of the volume, and what an import must leave.
pub(super) fn space(target: &Path) -> Result<(u64, u64)> {
    let dir = target.parent().unwrap_or(target);
    let volume = rustix::fs::statvfs(dir).with_context(|| format!("cannot read the free space of {}", dir.display()))?;
    Ok((volume.f_bavail * volume.f_frsize, volume.f_blocks * volume.f_frsize / KEPT_PART))
}

pub(super) fn require_free_name(target: &Path, force: bool) -> Result<()> {
    let Ok(found) = target.symlink_metadata() else { return Ok(()) };
    let shown = target.display();
    ensure!(force, "{shown} exists; --force replaces it");
    ensure!(found.is_file(), "{shown} is not a file");
    part::require_unused(target).map(drop)
}
