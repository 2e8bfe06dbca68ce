//! The recovery points of a replica directory, and its `set.json`.
//!
//! Invariant: a manifest is written after its snapshots, and deleted before them. Only snapshots without a manifest are ever taken for leftovers.

use super::decision::NeedsDecision;
use super::status::Status;
use super::store::{StateLock, Store};
use crate::rules::manifest::{Image, MAX_MANIFEST_BYTES, Manifest, is_point_name};
use crate::rules::message::PointId;
use crate::rules::primary::{MAX_STATE_BYTES, Primary, SetState};
use crate::rules::retention::{DAY_MS, MAX_KEEP_DAYS};
use anyhow::{Context, Result, ensure};
use luna_client::escape::escaped;
use luna_client::local_time::{from_unix_ms, now_ms};
use luna_client::quota::charge_like;
use luna_client::snapshots::attribute::{explain, is_snapshot, path_of};
use luna_client::snapshots::source::{Source, snapshot_together};
use luna_inventory::vms::overlays::Dependents;
use rustix::fs::OFlags;
use std::path::Path;
use std::{
    collections::{HashMap, HashSet},
    fs::File,
    io::Write,
    path::PathBuf,
    rc::Rc,
    time::{Duration, SystemTime},
};

pub(crate) const STATE_FILE: &str = "set.json";

/// A recovery point on this site.
#[derive(Clone)]
pub(crate) struct Point {
    pub manifest: Rc<Manifest>,
    pub text: Rc<str>,
    /// When it was taken, by the clock of this site.
    pub time_ms: i64,
    /// Nobody has deleted one of its snapshots.
    pub is_complete: bool,
}

impl Point {
    pub(crate) fn name(&self) -> &str {
        &self.manifest.name
    }

    pub(crate) fn paths(&self) -> impl Iterator<Item = &str> + Clone {
        self.manifest.images.iter().map(|image| image.path.as_str())
    }

    /// The paths of its images, and then those of the files that they need from other sets.
    pub(crate) fn paths_and_needs(&self) -> impl Iterator<Item = &str> + Clone {
        self.paths().chain(self.manifest.gaps.needs.iter().map(String::as_str))
    }

    fn has_snapshots(&self, exists: impl Fn(&str) -> bool) -> bool {
        self.manifest.images.iter().all(|image| exists(&snapshot_name(&image.name, self.name())))
    }

    pub(crate) fn id(&self) -> PointId {
        PointId { name: self.name().to_owned(), checksum: crate::rules::checksum_text(self.text.as_bytes()) }
    }

    /// Opens the snapshot of an image for direct reads. `None` if it is missing, or if another file has taken its name.
    pub(crate) fn open(&self, store: &Store, image: &str) -> Result<Option<File>> {
        let Some(Image { size, .. }) = self.manifest.image(image) else { return Ok(None) };
        let Some(file) = store.open_file(&snapshot_name(image, self.name()), OFlags::RDONLY | OFlags::DIRECT)? else { return Ok(None) };
        Ok((file.metadata()?.len() == *size && is_snapshot(&path_of(&file))?).then_some(file))
    }

    /// Opens all its snapshots.
    pub(crate) fn open_all(&self, store: &Store) -> Result<Vec<File>> {
        let open = |image: &Image| {
            let shown = store.shown(&snapshot_name(&image.name, self.name()));
            self.open(store, &image.name)?.with_context(|| format!("the snapshot {shown} has been deleted or replaced"))
        };
        self.manifest.images.iter().map(open).collect()
    }
}

pub(crate) fn snapshot_name(image: &str, point: &str) -> String {
    format!("{image}@{point}")
}

fn manifest_name(point: &str) -> String {
    format!("{point}.json")
}

/// The recovery point whose manifest has this file name.
pub(crate) fn point_of_manifest(file: &str) -> Option<&str> {
    file.strip_suffix(".json").filter(|name| is_point_name(name))
}

/// Lists recovery points. It remembers the manifests, because reading a hundred of them would cost more than a small round.
#[derive(Default)]
pub(crate) struct Catalog {
    known: HashMap<(String, u64), Point>,
}

impl Catalog {
    /// The recovery points, from old to new. One whose manifest cannot be parsed is neither listed nor ever deleted.
    pub(crate) fn points(&mut self, store: &Store) -> Result<Vec<Point>> {
        let files = store.files()?;
        let names: HashSet<&str> = files.iter().map(|(name, _)| name.as_str()).collect();
        let mut known = std::mem::take(&mut self.known);
        for key in files.iter().filter(|(name, _)| point_of_manifest(name).is_some()) {
            let (file, _) = key;
            let Some(mut point) = known.remove(key).map_or_else(|| read_point(store, file), |point| Ok(Some(point)))? else { continue };
            point.is_complete = point.has_snapshots(|name| names.contains(name));
            self.known.insert(key.clone(), point);
        }
        let mut points: Vec<Point> = self.known.values().cloned().collect();
        points.sort_by_key(|point| (point.manifest.order(), point.time_ms));
        Ok(points)
    }
}

/// One recovery point if it is complete, without reading the other manifests. `files` are those of the directory.
pub(crate) fn complete_point(store: &Store, name: &str, files: &[(String, u64)]) -> Result<Option<Point>> {
    let point = if is_point_name(name) { read_point(store, &manifest_name(name))? } else { None };
    let point = point.filter(|point| point.has_snapshots(|snapshot| files.iter().any(|(file, _)| file == snapshot)));
    Ok(point.map(|point| Point { is_complete: true, ..point }))
}

fn read_point(store: &Store, file: &str) -> Result<Option<Point>> {
    let Some((bytes, time_ms)) = store.read(file, MAX_MANIFEST_BYTES)? else { return Ok(None) };
    let Some(manifest) = Manifest::parse(&bytes).ok().filter(|manifest| manifest_name(&manifest.name) == file) else { return Ok(None) };
    Ok(String::from_utf8(bytes).ok().map(|text| Point { manifest: manifest.into(), text: text.into(), time_ms, is_complete: false }))
}

/// This site as a candidate for the primary one.
pub(crate) fn this_site(store: &Store, epoch: u64) -> Primary {
    Primary { epoch, volume: store.volume.clone(), host: luna_lun::host::host_name(), since_ms: now_ms() }
}

/// Where and when a site became the primary one.
pub(crate) fn describe(primary: &Primary) -> String {
    format!("at {} (on host {})", from_unix_ms(primary.since_ms).unwrap_or_else(|| "an unknown time".to_owned()), primary.host)
}

/// The ID for a set without a `set.json`: the one that its recovery points name, or else a new one.
pub(crate) fn set_id(points: &[Point]) -> String {
    // Each number of `fastrand` follows from a seed of 64 bits, which is plenty to tell sets apart.
    points.last().and_then(|newest| newest.manifest.set.clone()).unwrap_or_else(|| format!("{:032x}", fastrand::u128(..)))
}

/// This `set.json` cannot be parsed. The recovery points do not depend on it.
#[derive(Debug, thiserror::Error)]
#[error("cannot use {0}")]
pub(crate) struct DamagedState(String);

/// Reads `set.json`. A receiver that was killed may have stored a recovery point of a new epoch without updating it.
pub(crate) fn read_state(store: &Store, points: &[Point]) -> Result<Option<SetState>> {
    let Some((bytes, _)) = store.read(STATE_FILE, MAX_STATE_BYTES)? else { return Ok(None) };
    let mut state = SetState::parse(&bytes).with_context(|| DamagedState(store.shown(STATE_FILE)))?;
    if let Some(newest) = points.last() {
        state.follow(&newest.manifest.primary);
    }
    if let Some(oldest) = points.first().filter(|_| state.known_paths.is_empty()) {
        state.remember_paths(oldest.paths());
    }
    Ok(Some(state))
}

/// Keeps the parent of replica directories from becoming one. Ending that set with `rm -r` would end them all.
pub(crate) fn require_no_sets_below(store: &Store) -> Result<()> {
    if store.entry(STATE_FILE).exists() {
        return Ok(());
    }
    let has_sets = store.entry(".").read_dir()?.flatten().any(|entry| entry.path().join(STATE_FILE).exists());
    ensure!(
        !has_sets,
        NeedsDecision(format!("{} contains the replica directories of other VMs; specify a new directory below it", escaped(&store.path)))
    );
    Ok(())
}

/// An image that is to get a snapshot.
pub(crate) struct Original {
    /// For system calls.
    pub path: PathBuf,
    /// For messages.
    pub shown: PathBuf,
    pub name: String,
}

impl StateLock<'_> {
    pub(crate) fn write_state(&self, state: &SetState) -> Result<()> {
        self.store.write_json(STATE_FILE, state)?;
        self.store.sync()
    }

    /// [`read_state`], or else a new set with this ID. If there are recovery points, they tell the primary site.
    pub(crate) fn read_or_create_state(&self, points: &[Point], set: &str, primary: &Primary) -> Result<SetState> {
        if let Some(state) = read_state(self.store, points)? {
            return Ok(state);
        }
        let mut state = SetState::new(set.to_owned(), points.last().map_or(primary, |newest| &newest.manifest.primary).clone());
        state.sequence = points.last().map_or(0, |newest| newest.manifest.sequence);
        state.remember_paths(points.first().into_iter().flat_map(Point::paths));
        state.departed.extend(points.last().into_iter().flat_map(|newest| newest.manifest.gaps.departed.clone()));
        // The default must not shorten a history that is already there.
        let days: HashSet<i64> = points.iter().map(|point| point.time_ms.div_euclid(DAY_MS)).collect();
        let evident_days = u32::try_from(days.len())?.max(state.keep_days);
        state.keep_days = Status::read(self.store)?.keep_days.unwrap_or(evident_days).clamp(1, MAX_KEEP_DAYS);
        self.write_state(&state)?;
        Ok(state)
    }

    /// Takes the snapshots of a new recovery point, atomically. Returns their sizes.
    pub(crate) fn take_snapshots(&self, point: &str, originals: &[Original]) -> Result<Vec<u64>> {
        ensure!(self.store.entry(&manifest_name(point)).symlink_metadata().is_err(), "the recovery point {point} already exists");
        let create = |original: &Original| self.store.create_file(&snapshot_name(&original.name, point));
        let snapshots = originals.iter().map(create).collect::<Result<Vec<File>>>()?;
        let sources = originals.iter().map(|original| Source::open(&original.path)).collect::<Result<Vec<_>>>()?;
        // A snapshot owns the blocks that it shares with its image, so it would otherwise take them out of the image's quota.
        for (original, snapshot) in originals.iter().zip(&snapshots) {
            charge_like(snapshot, &original.path)
                .with_context(|| format!("cannot charge the recovery point to the quota of {}", escaped(&original.shown)))?;
        }
        let pairs: Vec<_> = sources.iter().zip(&snapshots).collect();
        snapshot_together(&pairs, |index, errno| {
            let all: Vec<PathBuf> = originals.iter().map(|original| original.shown.clone()).collect();
            let directory = escaped(&self.store.path);
            if errno == rustix::io::Errno::NOSPC {
                return anyhow::Error::new(errno)
                    .context(format!("the volume or the quota of {directory} has no room for a recovery point"));
            }
            explain(errno, &self.store.path, &all[index], &all).context(format!("cannot take a recovery point in {directory}"))
        })?;
        snapshots.iter().map(|snapshot| Ok(snapshot.metadata()?.len())).collect()
    }

    /// Makes the recovery point exist, durably.
    pub(crate) fn publish(&self, point: &Point) -> Result<()> {
        self.store.write(&manifest_name(point.name()), |file| {
            file.write_all(point.text.as_bytes())?;
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_millis(point.time_ms.max(0).cast_unsigned()))?;
            file.sync_all()
        })?;
        self.store.sync()
    }

    /// Deletes these recovery points, and the snapshots that killed processes have left. What `chattr +i` protects stays, and so
    /// does a recovery point that is locked or has an overlay.
    pub(crate) fn delete<'a>(&self, points: impl IntoIterator<Item = &'a Point>) -> Result<()> {
        let dependents = Dependents::default();
        for point in points {
            let mut is_held = false;
            for image in &point.manifest.images {
                let snapshot = self.store.entry(&snapshot_name(&image.name, point.name()));
                is_held |= luna_client::file_flags::require_unprotected(&snapshot).is_err() || dependents.need_for(&snapshot)?.is_some();
            }
            if !is_held {
                unless_protected(self.store.remove(&manifest_name(point.name())))?;
            }
        }
        let files = self.store.files()?;
        let manifests: HashSet<&str> = files.iter().filter_map(|(name, _)| point_of_manifest(name)).collect();
        for (name, _) in &files {
            if name.split_once('@').is_some_and(|(_, point)| is_point_name(point) && !manifests.contains(point)) {
                unless_protected(self.store.remove(name))?;
            }
        }
        Ok(())
    }
}

fn unless_protected(removed: Result<()>) -> Result<()> {
    let is_protected = |error: &anyhow::Error| error.downcast_ref().and_then(std::io::Error::raw_os_error) == Some(libc::EPERM);
    removed.or_else(|error| if is_protected(&error) { Ok(()) } else { Err(error) })
}

/// The newest complete recovery point in a replica directory.
pub(crate) fn newest_point(set: &Path) -> Option<(Store, Point)> {
    let store = Store::open(set).ok()?;
    let newest = Catalog::default().points(&store).ok()?.into_iter().rfind(|point| point.is_complete)?;
    Some((store, newest))
}
