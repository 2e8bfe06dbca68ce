//! Finds the snapshots that have all disks of a VM.

use super::site::Site;
use crate::host::modified;
use crate::store::directory::Directory;
use crate::store::instants::{self, Instant};
use anyhow::{Context, Error, Result, anyhow, bail, ensure};
use luna_client::escape::escaped;
use luna_client::local_time::{DayBound, is_latest, parse_local};
use luna_client::paste;
use luna_client::snapshots::attribute::{SCHEDULE_MARK, is_snapshot, read};
use luna_client::snapshots::names::{name_of, named_after, snapshot_path};
use luna_inventory::jobs::JobStore;
use luna_inventory::vms::Description;
use std::path::{Path, PathBuf};

/// The snapshots with one name.
pub(super) struct VmSnapshot {
    pub(super) name: String,
    /// `None` if only its name selects it.
    pub(super) time_ms: Option<i64>,
    pub(super) images: Vec<PathBuf>,
    pub(super) instant: Option<Instant>,
}

impl VmSnapshot {
    /// The snapshot of one of its images.
    pub(super) fn file_of(&self, root: &Path, image: &Path) -> PathBuf {
        let kept = self.instant.as_ref().and_then(|instant| instant.kept_for_backup.get(image.strip_prefix(root).ok()?));
        kept.map_or_else(|| snapshot_path(image, &self.name), |path| root.join(path))
    }
}

fn instants_of(store: &JobStore, guest: &Description) -> Result<Vec<Instant>> {
    let mut recorded = instants::read(&Directory::of(store, guest))?;
    for instant in &mut recorded {
        instant.follow_moves(&store.root, guest);
    }
    Ok(recorded)
}

/// Whether a recovery has kept a guest as the snapshot with this name.
pub fn has_undo_snapshot(store: &JobStore, guest: &Description, name: &str) -> bool {
    instants::read(&Directory::of(store, guest)).is_ok_and(|all| all.iter().any(|instant| instant.is_undo && instant.name == name))
}

/// The disks without which a snapshot is incomplete. A platform's own snapshots leave out the unused images in the guest's directory.
fn required_disks(site: &Site, guest: Option<&Description>, disks: &[PathBuf]) -> Result<Vec<PathBuf>> {
    let known = guest.map(|guest| site.find(guest)).transpose()?.flatten();
    let is_used = |disk: &&PathBuf| known.as_ref().is_some_and(|known| known.facts.uses(disk));
    let used: Vec<PathBuf> = disks.iter().filter(is_used).cloned().collect();
    Ok(if used.is_empty() { disks.to_vec() } else { used })
}

/// The recorded instants, and the other names that all `required` disks have. The oldest comes first.
fn snapshots_of(root: &Path, recorded: Vec<Instant>, disks: &[PathBuf], required: &[PathBuf]) -> Result<Vec<VmSnapshot>> {
    let mut found = Vec::new();
    for instant in recorded.into_iter().filter(|instant| instant.lost_snapshots(root).len() < instant.snapshots.len()) {
        let images = instant.snapshots.keys().map(|image| instant.moves.locate(root, image)).collect();
        found.push(VmSnapshot {
            name: instant.name.clone(),
            time_ms: (!instant.is_undo && !instant.belongs_to_backup()).then_some(instant.time_ms),
            images,
            instant: Some(instant),
        });
    }
    if let Some(first) = required.first() {
        for path in named_after(first).with_context(|| format!("cannot list the snapshots of {}", escaped(first)))? {
            let name = name_of(&path, first).unwrap_or_default();
            let Some(name) = name.to_str() else { continue };
            let has_snapshot = |disk: &PathBuf| matches!(is_snapshot(&snapshot_path(disk, name)), Ok(true));
            if found.iter().all(|known| known.name != name) && required.iter().all(has_snapshot) {
                let time = read(&path, SCHEDULE_MARK).ok().and_then(|_| parse_local(name.rsplit('.').next()?, DayBound::End));
                found.push(VmSnapshot {
                    name: name.to_owned(),
                    time_ms: time.map(|time| time.as_millisecond()),
                    images: disks.iter().filter(|disk| has_snapshot(disk)).cloned().collect(),
                    instant: None,
                });
            }
        }
    }
    found.sort_by_key(|snapshot| snapshot.time_ms);
    Ok(found)
}

pub(super) fn choose<'a>(snapshots: &'a [VmSnapshot], at: Option<&str>) -> Option<&'a VmSnapshot> {
    let is_named = |snapshot: &&VmSnapshot| at == Some(&snapshot.name);
    let has_time_in_name = |snapshot: &&VmSnapshot| snapshot.time_ms.is_some() && at == snapshot.name.rsplit('.').next();
    snapshots.iter().find(is_named).or_else(|| snapshots.iter().find(has_time_in_name)).or_else(|| {
        let limit = match at.filter(|at| !is_latest(at)) {
            None => i64::MAX,
            Some(time) => parse_local(time, DayBound::End)?.as_second(),
        };
        snapshots.iter().rfind(|snapshot| snapshot.time_ms.is_some_and(|time_ms| time_ms / 1000 <= limit))
    })
}

/// Those of a VM with these disks, the oldest first.
pub(super) fn all_of(site: &Site, store: &JobStore, guest: Option<&Description>, disks: &[PathBuf]) -> Result<Vec<VmSnapshot>> {
    let recorded = guest.map(|guest| instants_of(store, guest)).transpose()?.unwrap_or_default();
    snapshots_of(&store.root, recorded, disks, &required_disks(site, guest, disks)?)
}

/// The error for a value of `--at` that [`choose`] does not find.
pub(super) fn not_found(store: &JobStore, source: &Path, at: Option<&str>) -> Error {
    let which = at.map_or_default(|at| format!(" that is called '{}' or was taken by then", escaped(at)));
    let list = format!("luna vm list {} {}", paste::path(&store.root), paste::word(&format!("./{}", store.relative(source))));
    anyhow!("it has no snapshot of all its disks{which}; give --at a name that this command shows with all of them: {list}")
}

pub(super) fn require_intact(site: &Site, root: &Path, instant: &Instant) -> Result<()> {
    if let Some(lost) = instant.lost_snapshots(root).first() {
        bail!("{} has been deleted or replaced; choose another snapshot with --at", escaped(lost));
    }
    for (path, time) in instant.backing_files.iter().map(|(path, time)| (instant.moves.locate(root, path), time)) {
        ensure!(path.exists(), "its backing file {} no longer exists; restore that first", escaped(&path));
        ensure!(
            modified(&path) == Some(*time) || site.request.overrides.ignores_overlays,
            "its backing file {} has been modified since the snapshot; if that has the same content again, add --ignore-overlays",
            escaped(&path)
        );
    }
    Ok(())
}
