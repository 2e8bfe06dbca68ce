//! The recovery points of a replica directory, and its `set.json`.
//!
//! Invariant: a manifest is written after its snapshots, and deleted before them. Only snapshots without a manifest are ever taken for leftovers.

use super::decision::NeedsDecision;
use super::store::{StateLock, Store};
use crate::cmd::local_time::{from_unix_ms, now_ms};
use crate::cmd::quota::charge_like;
use crate::cmd::versions::attribute::{explain, is_snapshot, path_of};
use crate::cmd::versions::source::{Source, snapshot_together};
use crate::escape::escaped;
use anyhow::{Context, Result, ensure};
use luna_replication::manifest::{Image, MAX_MANIFEST_BYTES, Manifest, is_point_name};
use luna_replication::message::PointId;
use luna_replication::primary::{MAX_STATE_BYTES, Primary, SetState};
use rustix::fs::OFlags;
use std::{
    collections::{HashMap, HashSet},
    fs::File,
    io::Write,
    path::PathBuf,
    rc::Rc,
    time::{Duration, SystemTime},
};

pub const STATE_FILE: &str = "set.json";

/// A recovery point on this site.
#[derive(Clone)]
pub struct Point {
    pub manifest: Rc<Manifest>,
    pub text: Rc<str>,
    /// When it was taken, by the clock of this site.
    pub time_ms: i64,
    /// Nobody has deleted one of its snapshots.
    pub is_complete: bool,
}

impl Point {
    pub fn name(&self) -> &str {
        &self.manifest.name
    }

    pub fn paths(&self) -> impl Iterator<Item = &str> {
        self.manifest.images.iter().map(|image| image.path.as_str())
    }

    fn has_snapshots(&self, exists: impl Fn(&str) -> bool) -> bool {
        self.manifest.images.iter().all(|image| exists(&snapshot_name(&image.name, self.name())))
    }

    pub fn id(&self) -> PointId {
        PointId { name: self.name().to_owned(), checksum: luna_replication::checksum_text(self.text.as_bytes()) }
    }

    /// Opens the snapshot of an image for direct reads. `None` if it is missing, or if another file has taken its name.
    pub fn open(&self, store: &Store, image: &str) -> Result<Option<File>> {
        let Some(Image { size, .. }) = self.manifest.image(image) else { return Ok(None) };
        let Some(file) = store.open_file(&snapshot_name(image, self.name()), OFlags::RDONLY | OFlags::DIRECT)? else { return Ok(None) };
        Ok((file.metadata()?.len() == *size && is_snapshot(&path_of(&file))?).then_some(file))
    }

    /// Opens all its snapshots.
    pub fn open_all(&self, store: &Store) -> Result<Vec<File>> {
        let open = |image: &Image| {
            let shown = store.shown(&snapshot_name(&image.name, self.name()));
            self.open(store, &image.name)?.with_context(|| format!("the snapshot {shown} has been deleted or replaced"))
        };
        self.manifest.images.iter().map(open).collect()
    }
}

pub fn snapshot_name(image: &str, point: &str) -> String {
    format!("{image}@{point}")
}

fn manifest_name(point: &str) -> String {
    format!("{point}.json")
}

/// The recovery point whose manifest has this file name.
pub fn point_of_manifest(file: &str) -> Option<&str> {
    file.strip_suffix(".json").filter(|name| is_point_name(name))
}

/// Lists recovery points. It remembers the manifests, because reading a hundred of them would cost more than a small round.
#[derive(Default)]
pub struct Catalog {
    known: HashMap<(String, u64), Point>,
}

impl Catalog {
    /// The recovery points, from old to new. One whose manifest cannot be parsed is neither listed nor ever deleted.
    pub fn points(&mut self, store: &Store) -> Result<Vec<Point>> {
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

/// Whether one recovery point is complete, without reading the other manifests. `files` are those of the directory.
pub fn is_complete(store: &Store, name: &str, files: &[(String, u64)]) -> Result<bool> {
    let point = if is_point_name(name) { read_point(store, &manifest_name(name))? } else { None };
    Ok(point.is_some_and(|point| point.has_snapshots(|snapshot| files.iter().any(|(file, _)| file == snapshot))))
}

fn read_point(store: &Store, file: &str) -> Result<Option<Point>> {
    let Some((bytes, time_ms)) = store.read(file, MAX_MANIFEST_BYTES)? else { return Ok(None) };
    let Some(manifest) = Manifest::parse(&bytes).ok().filter(|manifest| manifest_name(&manifest.name) == file) else { return Ok(None) };
    Ok(String::from_utf8(bytes).ok().map(|text| Point { manifest: manifest.into(), text: text.into(), time_ms, is_complete: false }))
}

/// This site as a candidate for the primary one.
pub fn this_site(store: &Store, epoch: u64) -> Primary {
    Primary { epoch, volume: store.volume.clone(), host: luna_node::options::host_name(), since_ms: now_ms() }
}

/// Where and when a site became the primary one.
pub fn describe(primary: &Primary) -> String {
    format!("at {} (on host {})", from_unix_ms(primary.since_ms).unwrap_or_else(|| "an unknown time".to_owned()), primary.host)
}

pub fn new_set_id() -> String {
    // Each number of `fastrand` follows from a seed of 64 bits, which is plenty to tell sets apart.
    format!("{:032x}", fastrand::u128(..))
}

/// Reads `set.json`. A receiver that was killed may have stored a recovery point of a new epoch without updating it.
pub fn read_state(store: &Store, points: &[Point]) -> Result<Option<SetState>> {
    let Some((bytes, _)) = store.read(STATE_FILE, MAX_STATE_BYTES)? else { return Ok(None) };
    let mut state = SetState::parse(&bytes).with_context(|| format!("cannot use {}", store.shown(STATE_FILE)))?;
    if let Some(newest) = points.last() {
        state.follow(&newest.manifest.primary);
    }
    if let Some(oldest) = points.first().filter(|_| state.known_paths.is_empty()) {
        state.remember_paths(oldest.paths());
    }
    Ok(Some(state))
}

/// Keeps the parent of replica directories from becoming one. Ending that set with `rm -r` would end them all.
pub fn require_no_sets_below(store: &Store) -> Result<()> {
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
pub struct Original {
    /// For system calls.
    pub path: PathBuf,
    /// For messages.
    pub shown: PathBuf,
    pub name: String,
}

impl StateLock<'_> {
    pub fn write_state(&self, state: &SetState) -> Result<()> {
        self.store.write_json(STATE_FILE, state)?;
        self.store.sync()
    }

    /// [`read_state`], or else a new set with this ID. If there are recovery points, they tell the primary site.
    pub fn read_or_create_state(&self, points: &[Point], set: &str, primary: &Primary) -> Result<SetState> {
        if let Some(state) = read_state(self.store, points)? {
            return Ok(state);
        }
        let mut state = SetState::new(set.to_owned(), points.last().map_or(primary, |newest| &newest.manifest.primary).clone());
        state.sequence = points.last().map_or(0, |newest| newest.manifest.sequence);
        state.remember_paths(points.first().into_iter().flat_map(Point::paths));
        self.write_state(&state)?;
        Ok(state)
    }

    /// Takes the snapshots of a new recovery point, atomically. Returns their sizes.
    pub fn take_snapshots(&self, point: &str, originals: &[Original]) -> Result<Vec<u64>> {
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
    pub fn publish(&self, point: &Point) -> Result<()> {
        self.store.write(&manifest_name(point.name()), |file| {
            file.write_all(point.text.as_bytes())?;
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_millis(point.time_ms.max(0).cast_unsigned()))?;
            file.sync_all()
        })?;
        self.store.sync()
    }

    /// Deletes these recovery points, and the snapshots that killed processes have left. What `chattr +i` protects stays.
    pub fn delete<'a>(&self, points: impl IntoIterator<Item = &'a Point>) -> Result<()> {
        for point in points {
            let is_held = |image: &Image| {
                let snapshot = self.store.entry(&snapshot_name(&image.name, point.name()));
                crate::file_flags::require_unprotected(&snapshot).is_err()
            };
            if !point.manifest.images.iter().any(is_held) {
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
