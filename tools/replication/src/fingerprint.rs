//! Tells a template that was copied to the replica site by hand from another file with the same path.
//!
//! A fingerprint is taken in every round, so it covers only samples. It can prove that two files differ, but not that they are equal. Its
//! definition is part of the manifest's format.

use super::register::whole_mount;
use super::store::Store;
use crate::rules::manifest::Manifest;
use rustix::fs::{Mode, OFlags};
use std::fs::File;
use std::os::unix::fs::FileExt;

const SAMPLES: u64 = 16;
const SAMPLE_BYTES: u64 = 64 << 10;
const DIGITS: usize = 16;

/// `path` is relative to the root of the volume. `None` if the file cannot be read.
pub(crate) fn of(store: &Store, path: &str) -> Option<String> {
    let path = Some(whole_mount(store).ok()?.join(path)).filter(|path| path.is_file())?;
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

/// Whether this site has a file at the path of a need, but not the one that the recovery point builds on.
pub(crate) fn differs_here(store: &Store, manifest: &Manifest, path: &str) -> bool {
    let mut needs = manifest.gaps.needs.iter().zip(&manifest.gaps.fingerprints);
    let expected = needs.find(|(need, _)| *need == path).and_then(|(_, fingerprint)| fingerprint.as_ref());
    expected.is_some_and(|expected| of(store, path).is_some_and(|found| found != *expected))
}
