//! Compares the working paths to each LUN with the most that this host has had.
//!
//! Invariant: that number outlasts a reboot, because a path that is down at boot leaves no trace in the kernel. Only the administrator
//! lowers it.

use luna_control::status::LackingPaths;
use luna_lun::path_state::PathState;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Instant;

const DIRECTORY: &str = "/var/lib/luna/paths";

/// The paths to one LUN at one moment.
pub(crate) struct Sample {
    /// The address of the LUN on this host.
    pub(crate) lun: String,
    /// Holds the number of its paths.
    pub(crate) file: PathBuf,
    pub(crate) paths: Vec<PathState>,
}

/// The name of the host is part of it, because a cloned system disk says nothing about the cables of its new host.
pub(crate) fn file_for(host: &str, volume: &[u8; 16], lun: &[u8; 16]) -> PathBuf {
    let hash = luna_lun::host::host_id(&format!("{host} {:x} {:x}", u128::from_be_bytes(*volume), u128::from_be_bytes(*lun)));
    Path::new(DIRECTORY).join(hex::encode(hash))
}

fn load(file: &Path) -> usize {
    std::fs::read_to_string(file).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

fn store(file: &Path, count: usize) -> std::io::Result<()> {
    std::fs::create_dir_all(file.parent().unwrap_or(file))?;
    std::fs::write(file, format!("{count}\n"))
}

#[derive(Debug)]
struct Shortage {
    since: Instant,
    paths: LackingPaths,
}

/// What is known about the paths of this host. Both maps have the [`Sample::file`] as their key.
#[derive(Debug, Default)]
pub(crate) struct PathWatch {
    /// This stays locked while the files are accessed, so the status must not need it.
    most: Mutex<BTreeMap<PathBuf, usize>>,
    shortages: Mutex<BTreeMap<PathBuf, Shortage>>,
}

impl PathWatch {
    /// `samples` has every LUN of the volume.
    pub(crate) fn observe(&self, samples: &[Sample], now: Instant) {
        let mut most = self.most.lock();
        let mut found = BTreeMap::new();
        for Sample { lun, file, paths } in samples {
            let failed = Vec::from_iter(paths.iter().filter(|path| path.failure.is_some()).map(|path| path.name.clone()));
            let working = paths.len() - failed.len();
            let known = most.entry(file.clone()).or_insert_with(|| load(file));
            if working > (*known).max(1) {
                *known = working;
                if let Err(error) = store(file, working) {
                    tracing::warn!(%error, "cannot write to {DIRECTORY}, so a path that is down at the next boot will go unnoticed");
                }
            }
            let expected = paths.len().max(*known);
            if working < expected {
                let since = self.shortages.lock().get(file).map_or(now, |shortage| shortage.since);
                found.insert(file.clone(), Shortage { since, paths: LackingPaths { lun: lun.clone(), working, expected, failed, ms: 0 } });
            }
        }
        *self.shortages.lock() = found;
    }

    pub(crate) fn lacking(&self, now: Instant) -> Vec<LackingPaths> {
        let report = |shortage: &Shortage| LackingPaths { ms: (now - shortage.since).as_millis() as u64, ..shortage.paths.clone() };
        self.shortages.lock().values().map(report).collect()
    }

    /// Stops expecting the paths that the kernel no longer has.
    pub(crate) fn forget(&self) -> std::io::Result<()> {
        let mut most = self.most.lock();
        for (file, known) in most.iter_mut() {
            match std::fs::remove_file(file) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
                _ => *known = 0,
            }
        }
        self.shortages.lock().retain(|_, shortage| !shortage.paths.failed.is_empty());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::time::Duration;

    /// Each letter is a path, and `F` one that has failed. Returns the working and the expected paths, and the seconds of the shortage.
    fn look(watch: &PathWatch, file: &Path, letters: &str, now: Instant) -> Option<[u64; 3]> {
        let path = |letter| PathState { name: "sdb".into(), failure: (letter == 'F').then(|| "failed".into()) };
        watch.observe(&[Sample { lun: "/dev/a".into(), file: file.into(), paths: letters.chars().map(path).collect() }], now);
        watch.lacking(now).pop().map(|paths| [paths.working as u64, paths.expected as u64, paths.ms / 1000])
    }

    #[test]
    fn a_path_is_expected_from_its_first_use_until_it_is_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("paths/lun");
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let watch = PathWatch::default();
        for (seconds, letters, expected) in [
            (0, "A", None),
            (1, "AF", Some([1, 2, 0])),
            (2, "A", None),
            (3, "AA", None),
            (4, "AF", Some([1, 2, 0])),
            (9, "A", Some([1, 2, 5])),
            (10, "AA", None),
            (11, "FA", Some([1, 2, 0])),
        ] {
            assert_eq!(look(&watch, &file, letters, at(seconds)), expected, "after {seconds} s");
        }
        let rebooted = PathWatch::default();
        assert_eq!(look(&rebooted, &file, "A", at(20)), Some([1, 2, 0]));
        rebooted.forget().unwrap();
        assert!(rebooted.lacking(at(21)).is_empty());
        assert_eq!(look(&rebooted, &file, "A", at(22)), None);
        assert_eq!(look(&PathWatch::default(), &file, "A", at(23)), None);
    }
}
