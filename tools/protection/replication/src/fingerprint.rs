//! Tells the template that a recovery point builds on from another file, or another version, with the same path.
//!
//! A fingerprint is taken in every round, so it covers only samples. It can prove that two files differ, but not that they are equal. Its
//! definition is part of the manifest's format.

use super::catalog::snapshot_name;
use super::register::whole_mount;
use super::store::Store;
use crate::rules::manifest::Manifest;
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const SAMPLES: u64 = 16;
const SAMPLE_BYTES: u64 = 64 << 10;
const DIGITS: usize = 16;
const MAX_CACHED_SNAPSHOTS: usize = 4096;

/// A snapshot never changes, and a report would otherwise read that of a template once for each of its clones.
static OF_SNAPSHOTS: Mutex<BTreeMap<PathBuf, String>> = Mutex::new(BTreeMap::new());

/// `path` is relative to the root of the volume. `None` if the file cannot be read.
pub(crate) fn of(store: &Store, path: &str) -> Option<String> {
    of_file(&whole_mount(store).ok()?.join(path))
}

/// What a new recovery point records. Each set shows a shared disk at another instant, so any version of that fits.
pub(crate) fn of_need(store: &Store, shared_disks: &[PathBuf], path: &str) -> Option<String> {
    if shared_disks.iter().any(|disk| disk == Path::new(path)) { None } else { of(store, path) }
}

/// `None` unless it is a regular file that can be read.
pub(crate) fn of_file(path: &Path) -> Option<String> {
    let path = Some(path).filter(|path| path.is_file())?;
    let file = File::from(rustix::fs::open(path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()).ok()?);
    let size = file.metadata().ok()?.len();
    let mut hasher = blake3::Hasher::new();
    hasher.update(&size.to_le_bytes());
    // Of a smaller file only the size counts, so that a sender cannot confirm a guess of its content.
    if let Some(last_offset) = size.checked_sub(SAMPLE_BYTES) {
        let mut sample = vec![0; SAMPLE_BYTES as usize];
        for index in 0..SAMPLES {
            file.read_exact_at(&mut sample, last_offset / (SAMPLES - 1) * index).ok()?;
            hasher.update(&sample);
        }
    }
    Some(hasher.finalize().to_hex()[..DIGITS].to_owned())
}

/// That of the image with this path in a recovery point of `store`.
pub(crate) fn of_snapshot(store: &Store, manifest: &Manifest, path: &str) -> Option<String> {
    let snapshot = store.path.join(snapshot_name(&manifest.image_at(path)?.name, &manifest.name));
    if let Some(known) = OF_SNAPSHOTS.lock().get(&snapshot) {
        return Some(known.clone());
    }
    let found = of_file(&snapshot)?;
    let mut cache = OF_SNAPSHOTS.lock();
    if cache.len() >= MAX_CACHED_SNAPSHOTS {
        cache.clear();
    }
    cache.insert(snapshot, found.clone());
    Some(found)
}

/// What a recovery point has recorded for one of its needs.
pub(crate) fn expected<'a>(manifest: &'a Manifest, path: &str) -> Option<&'a String> {
    let mut needs = manifest.gaps.needs.iter().zip(&manifest.gaps.fingerprints);
    needs.find(|(need, _)| *need == path).and_then(|(_, fingerprint)| fingerprint.as_ref())
}

/// Whether this site has a file at the path of a need, but not the one that the recovery point builds on.
pub(crate) fn differs_here(store: &Store, manifest: &Manifest, path: &str) -> bool {
    expected(manifest, path).is_some_and(|expected| of(store, path).is_some_and(|found| found != *expected))
}

/// Whether the recovery point `template` of `holder` has another version of a file than the one that `clone` builds on.
pub(crate) fn differs_in(holder: &Store, template: &Manifest, clone: &Manifest, path: &str) -> bool {
    expected(clone, path).is_some_and(|expected| of_snapshot(holder, template, path).is_some_and(|found| found != *expected))
}
