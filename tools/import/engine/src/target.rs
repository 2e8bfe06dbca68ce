//! Checks the destination of an import: it must be on a Luna mount, and enough space must remain for the VMs there.

use super::{origin, part};
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::mounts;
use luna_client::size::human;
use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// An import leaves 1% of the volume free, because a full volume pauses all its VMs.
const RESERVE_DIVISOR: u64 = 100;

/// How long to wait for the space of deleted files, such as the leftovers of an interrupted import, to become free.
const MAX_RECLAIM_WAIT: Duration = Duration::from_secs(5);

/// Returns `target` if it is on a Luna mount, and fails otherwise.
pub(super) fn on_luna(target: PathBuf) -> Result<PathBuf> {
    if mounts::above(&target)?.is_some() {
        return Ok(target);
    }
    // The volume is probably not mounted, and the image would fill the root file system.
    let known: Vec<String> = mounts::all_luna()?.iter().map(|m| m.dir.display().to_string()).collect();
    let existing =
        if known.is_empty() { "mount the volume first".into() } else { format!("the Luna mounts on this host are {}", known.join(", ")) };
    bail!("{} is not on a Luna mount: {existing} (for other file systems, use 'qemu-img convert')", target.display())
}

/// Fails if an import of `needed` bytes would fill the volume.
pub(super) fn require_space(source: &str, needed: u64, target: &Path) -> Result<()> {
    let started = Instant::now();
    loop {
        let free = space(target)?.usable_bytes();
        if needed <= free {
            return Ok(());
        }
        let is_final = started.elapsed() > MAX_RECLAIM_WAIT;
        ensure!(!is_final, "{source} has {} of data, but the volume has room for only {}", human(needed), human(free));
        std::thread::sleep(MAX_RECLAIM_WAIT / 20);
    }
}

pub(super) struct Space {
    pub(super) free_bytes: u64,
    /// The part of the free space that an import must leave for the VMs on the volume.
    pub(super) reserved_bytes: u64,
}

impl Space {
    pub(super) fn usable_bytes(&self) -> u64 {
        self.free_bytes.saturating_sub(self.reserved_bytes)
    }
}

/// The space on the volume that holds `target`.
pub(super) fn space(target: &Path) -> Result<Space> {
    let dir = target.parent().unwrap_or(target);
    let volume = rustix::fs::statvfs(dir).with_context(|| format!("cannot read the free space of {}", dir.display()))?;
    Ok(Space { free_bytes: volume.f_bavail * volume.f_frsize, reserved_bytes: volume.f_blocks * volume.f_frsize / RESERVE_DIVISOR })
}

/// Fails if the volume has run so low on space that an import must stop. `margin_bytes` may still be written before the next call.
pub(super) fn require_reserve(target: &Path, margin_bytes: u64) -> Result<()> {
    let space = space(target)?;
    let has_room = space.free_bytes >= space.reserved_bytes.max(margin_bytes);
    ensure!(has_room, "the volume has only {} left; free some space, or add space with 'luna grow'", human(space.free_bytes));
    Ok(())
}

/// Fails, without suggesting `--force`, if `target` exists and came from a source other than `source`. Exports of different VMs often use the
/// same file names.
pub(super) fn require_no_other_source(source: &str, target: &Path) -> Result<()> {
    let Some(earlier) = origin::read(target).ok().flatten().filter(|earlier| *earlier != origin::shortened(source)) else { return Ok(()) };
    bail!("{} exists and was imported from another source, {earlier}; choose another name or directory", target.display())
}

/// [`require_free_name`] for an image that is imported from `source`.
pub(super) fn require_free_name_for(source: &str, target: &Path, force: bool) -> Result<()> {
    if !force {
        require_no_other_source(source, target)?;
    }
    require_free_name(target, force)
}

/// The error for the `existing` files, all of which `--force` would replace. It names their recorded sources.
pub(super) fn name_taken(existing: &[&Path]) -> String {
    let sources: Vec<Option<String>> = existing.iter().map(|path| origin::read(path).ok().flatten()).collect();
    let describe = |(path, source): (&&Path, &Option<String>)| match source {
        Some(source) => format!("{} exists and was imported from {}", escaped(path), escaped(source)),
        None => format!("{} exists", escaped(path)),
    };
    let facts = existing.iter().zip(&sources).map(describe).collect::<Vec<_>>().join("; ");
    let data = if existing.len() == 1 { "its data" } else { "the data of all of them" };
    if sources.iter().all(Option::is_none) {
        return format!("{facts}; choose another name or directory, or use --force if {data} is no longer needed");
    }
    format!(
        "{facts}. Another export at that path or URL would look the same, so this may be another VM; choose another name or directory \
         (--force would destroy {data})"
    )
}

pub(super) fn require_free_name(target: &Path, force: bool) -> Result<()> {
    let Ok(found) = target.symlink_metadata() else { return Ok(()) };
    let shown = target.display();
    ensure!(force, name_taken(&[target]));
    ensure!(found.is_file(), "{shown} is not a file");
    part::require_unused(target).map(drop)
}
