//! Keeps the definitions, UEFI variables and TPM states of a guest, because the copy beside its disks may be the only one of its keys.
//!
//! A host that starts a guest without its state creates a blank one, which cannot be told from a legitimate change with certainty. So the
//! copy always follows the guest, and every version goes into the store.
//!
//! Invariants:
//! - A version is durable here before its copy is replaced. The current one is here too, because the copy can be replaced or lost.
//! - Routine updates never displace a version that was replaced from elsewhere. Within each of the two groups, the newest versions stay,
//!   the last ones that were lost entirely, and those of which their successors retained the least.
//! - Only files that the index lists are deleted, and only after the new version has been written.

use super::directory::{DEFINITION_SUFFIX, Directory, version_name};
use super::instants::{self, Instant};
use crate::firmware;
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::local_time::{from_unix_ms, now_ms};
use luna_inventory::jobs::JobStore;
use luna_inventory::vms::Description;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const INDEX_FILE: &str = "index.json";
/// How many of the last versions of a file stay in each group.
const NEWEST_VERSIONS: usize = 3;
/// How many of the older ones that were lost entirely stay in each group, beginning with the last.
const LAST_TOTAL_LOSSES: usize = 12;
/// How many further ones stay in each group, for what was lost with them.
const DISTINCT_VERSIONS: usize = 4;
const DAY_MS: i64 = 86_400_000;
/// An old loss gradually yields to newer ones, or a guest's early life would fill its history for good.
const LOSS_HALF_LIFE_MS: i64 = 90 * DAY_MS;
/// Beyond this, a loss counts as total. Otherwise, chance would decide between the real state and the blank ones that follow it.
const MAX_LOSS_PERCENT: usize = 50;
const MAX_NOTE_AGE_MS: i64 = 30 * DAY_MS;
/// Short enough for the smallest key, and too long to recur by chance.
const CHUNK_BYTES: usize = 8;

/// Where a version was read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub(crate) host: String,
    /// Changes when the state is created anew on that host.
    pub(crate) instance: String,
}

/// How a version has ceased to be the current one.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Replacement {
    time_ms: i64,
    /// That of its successor.
    origin: Option<Origin>,
    /// How much of it the successor lacks.
    lost_percent: u8,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Version {
    /// Its name in the directory, which follows from its content.
    file: String,
    /// `None` if an earlier release or a restore has written the copy.
    origin: Option<Origin>,
    /// When it was added.
    #[serde(default)]
    time_ms: i64,
    /// `None` for the current version.
    replacement: Option<Replacement>,
}

impl Version {
    /// Its replacement, unless that was a routine update.
    fn displacement(&self) -> Option<&Replacement> {
        self.replacement.as_ref().filter(|replacement| replacement.origin != self.origin)
    }

    fn is_total_loss(&self) -> bool {
        self.replacement.as_ref().is_some_and(|replacement| usize::from(replacement.lost_percent) >= MAX_LOSS_PERCENT)
    }
}

/// The versions of each file by its suffix, oldest first.
type Index = BTreeMap<String, Vec<Version>>;

/// The history of one guest. Whoever changes it has the lock of the saved definitions.
pub(crate) struct History {
    pub(crate) directory: Directory,
    index: Index,
}

fn kind_of(suffix: &str) -> &'static str {
    if suffix == DEFINITION_SUFFIX { "definition" } else { firmware::kind_of(suffix) }
}

/// The share of the distinct chunks of `old` that are nowhere in `new`, up to [`MAX_LOSS_PERCENT`].
fn lost_percent(old: &[u8], new: &[u8]) -> u8 {
    let mut lost: HashSet<&[u8]> = old.as_chunks::<CHUNK_BYTES>().0.iter().map(|chunk| &chunk[..]).collect();
    let total = lost.len().max(1);
    let mut previous: &[u8] = &[];
    for window in new.windows(CHUNK_BYTES) {
        // Most of a variable store is erased flash memory.
        if window != previous {
            lost.remove(window);
        }
        previous = window;
    }
    (lost.len() * 100).div_ceil(total).min(MAX_LOSS_PERCENT) as u8
}

/// The names of the files that exceed the limits.
fn surplus(versions: &[Version], now_ms: i64) -> Vec<String> {
    let weight = |replacement: &Replacement| {
        let half_lives = now_ms.saturating_sub(replacement.time_ms).max(0) / LOSS_HALF_LIFE_MS;
        u32::from(replacement.lost_percent) >> half_lives.min(u8::BITS.into())
    };
    let earlier = versions.iter().filter(|version| version.replacement.is_some());
    let (displaced, updated): (Vec<_>, Vec<_>) = earlier.partition(|version| version.displacement().is_some());
    let mut files = Vec::new();
    for mut group in [displaced, updated] {
        group.truncate(group.len().saturating_sub(NEWEST_VERSIONS));
        for _ in 0..LAST_TOTAL_LOSSES {
            group.iter().rposition(|version| version.is_total_loss()).map(|last| group.remove(last));
        }
        // The sort is stable, so the older of two equals stays. A blank state always follows the real one.
        group.sort_by_key(|version| Reverse(version.replacement.as_ref().map(weight)));
        files.extend(group.iter().skip(DISTINCT_VERSIONS).map(|version| version.file.clone()));
    }
    files
}

impl History {
    pub(crate) fn read(directory: Directory) -> Result<Self> {
        Ok(Self { index: directory.read_list(INDEX_FILE)?, directory })
    }

    fn current_version(&self, suffix: &str) -> Option<&Version> {
        self.index.get(suffix)?.last().filter(|last| last.replacement.is_none())
    }

    /// The content of the current version, and when it was added.
    pub(crate) fn current(&self, suffix: &str) -> Result<Option<(Vec<u8>, i64)>> {
        self.current_version(suffix).map(|current| Ok((self.directory.read_version(suffix, &current.file)?, current.time_ms))).transpose()
    }

    /// Whether the current version has other content, and was added after that time.
    pub(crate) fn has_later(&self, suffix: &str, content: &[u8], time: Option<SystemTime>) -> bool {
        let added =
            self.current_version(suffix).map(|current| SystemTime::UNIX_EPOCH + Duration::from_millis(current.time_ms.unsigned_abs()));
        time < added && !self.is_current(suffix, content)
    }

    /// The suffixes of the firmware state.
    pub(crate) fn firmware_suffixes(&self) -> impl Iterator<Item = &str> {
        self.index.keys().map(String::as_str).filter(|suffix| *suffix != DEFINITION_SUFFIX)
    }

    /// Where the current version was read.
    pub(crate) fn origin(&self, suffix: &str) -> Option<&Origin> {
        self.current_version(suffix)?.origin.as_ref()
    }

    /// Keeps what a recovery is about to replace on a host, without making it the current version. Returns its path.
    pub(crate) fn archive(&mut self, suffix: &str, content: &[u8], successor: &[u8]) -> Result<PathBuf> {
        let file = self.directory.write_version(suffix, content).with_context(|| self.failure(suffix))?;
        let path = self.directory.path.join(&file);
        if !self.is_current(suffix, content) {
            let mut versions = self.index.get(suffix).cloned().unwrap_or_default();
            versions.retain(|version| version.file != file);
            let replacement = Some(Replacement { time_ms: now_ms(), origin: None, lost_percent: lost_percent(content, successor) });
            let position = versions.len() - usize::from(self.current_version(suffix).is_some());
            versions.insert(position, Version { file, origin: None, time_ms: now_ms(), replacement });
            self.store(suffix, versions).with_context(|| self.failure(suffix))?;
        }
        Ok(path)
    }

    /// Records an instant with this content for each suffix.
    pub(crate) fn add_instant(&self, root: &Path, mut instant: Instant, state: &BTreeMap<String, Vec<u8>>) -> Result<()> {
        for (suffix, content) in state {
            if !self.is_current(suffix, content) {
                self.directory.write_version(suffix, content)?;
            }
            instant.versions.insert(suffix.clone(), version_name(suffix, content));
        }
        let released = instants::add(&self.directory, root, instant)?;
        for file in released.iter().filter(|file| self.index.values().flatten().all(|version| version.file != **file)) {
            // An administrator may have deleted it.
            let _ = fs::remove_file(self.directory.path.join(file));
        }
        Ok(())
    }

    /// Makes sure that a copy which was found on the volume is the current version of the file with this suffix.
    pub(crate) fn keep(&mut self, suffix: &str, content: &[u8]) -> Result<()> {
        if !self.is_current(suffix, content) {
            self.add(suffix, content, None).with_context(|| self.failure(suffix))?;
        }
        Ok(())
    }

    /// Makes the state of this host the current version. Returns a sentence if that has displaced one from elsewhere.
    pub(crate) fn record(&mut self, suffix: &str, content: &[u8], origin: Origin, is_in_use: bool) -> Result<Option<String>> {
        if !self.is_current(suffix, content) {
            return self.add(suffix, content, Some(&origin)).with_context(|| self.failure(suffix));
        }
        // Several hosts may have the same state. The next update will come from the one that runs the guest.
        let has_moved = |current: &&mut Version| current.origin.as_ref().is_none_or(|known| is_in_use && *known != origin);
        let mut versions = self.index.get(suffix).cloned().unwrap_or_default();
        if let Some(current) = versions.last_mut().filter(has_moved) {
            current.origin = Some(origin);
            self.store(suffix, versions).with_context(|| self.failure(suffix))?;
        }
        Ok(None)
    }

    fn failure(&self, suffix: &str) -> String {
        format!("cannot keep its {} in {}", kind_of(suffix), escaped(&self.directory.path))
    }

    fn is_current(&self, suffix: &str, content: &[u8]) -> bool {
        let current = self.current_version(suffix);
        current.is_some_and(|current| current.file == version_name(suffix, content) && self.directory.path.join(&current.file).exists())
    }

    fn add(&mut self, suffix: &str, content: &[u8], origin: Option<&Origin>) -> Result<Option<String>> {
        let file = self.directory.write_version(suffix, content)?;
        let mut versions = self.index.get(suffix).cloned().unwrap_or_default();
        // An administrator may have deleted some.
        versions.retain(|version| version.file != file && self.directory.path.join(&version.file).try_exists().unwrap_or(true));
        let mut sentence = None;
        if let Some(current) = versions.last_mut().filter(|last| last.replacement.is_none()) {
            let old = self.directory.read(&current.file)?.unwrap_or_default();
            current.replacement =
                Some(Replacement { time_ms: now_ms(), origin: origin.cloned(), lost_percent: lost_percent(&old, content) });
            sentence = self.describe(suffix, current);
        }
        versions.push(Version { file, origin: origin.cloned(), time_ms: now_ms(), replacement: None });
        let needed = instants::versions_of(&instants::read(&self.directory)?);
        for file in surplus(&versions, now_ms()) {
            if !needed.contains(&file) {
                fs::remove_file(self.directory.path.join(&file))?;
            }
            versions.retain(|version| version.file != file);
        }
        self.store(suffix, versions)?;
        Ok(sentence)
    }

    fn store(&mut self, suffix: &str, versions: Vec<Version>) -> Result<()> {
        self.index.insert(suffix.to_owned(), versions);
        self.directory.write_list(INDEX_FILE, &self.index)
    }

    /// `None` for a routine update, and for a definition, which holds no keys.
    fn describe(&self, suffix: &str, version: &Version) -> Option<String> {
        let replacement = version.displacement().filter(|_| suffix != DEFINITION_SUFFIX)?;
        let cause = match (&version.origin, &replacement.origin) {
            (Some(old), Some(new)) if old.host == new.host => format!("with one that was created anew on {}", new.host),
            (Some(old), Some(new)) => format!("from another host ({} instead of {})", new.host, old.host),
            (None, Some(new)) => format!("from {}, and may have come from another host", new.host),
            (_, None) => "by a restore or by an earlier release".to_owned(),
        };
        let time = from_unix_ms(replacement.time_ms).unwrap_or_default();
        let path = self.directory.path.join(&version.file);
        Some(format!("the copy of its {} was replaced at {time} {cause}, and the earlier one is {}", kind_of(suffix), path.display()))
    }

    /// For each file, the first displacement of those that have lost the most, and the last total loss, or else the last displacement.
    fn notes(&self, now_ms: i64) -> Vec<String> {
        let mut notes = Vec::new();
        for (suffix, versions) in &self.index {
            let is_recent = |replacement: &Replacement| now_ms.saturating_sub(replacement.time_ms) <= MAX_NOTE_AGE_MS;
            let is_noted =
                |version: &&Version| version.displacement().is_some_and(is_recent) && self.directory.path.join(&version.file).exists();
            let recent: Vec<&Version> = versions.iter().filter(is_noted).collect();
            let gravest = recent.iter().min_by_key(|version| Reverse(version.displacement().map(|replacement| replacement.lost_percent)));
            let last = recent.iter().rfind(|version| version.is_total_loss()).or(recent.last());
            notes.extend(gravest.into_iter().chain(last).filter_map(|version| self.describe(suffix, version)));
        }
        notes.dedup();
        notes
    }
}

/// Sentences about the UEFI variables and the TPM state of a guest that were recently replaced from elsewhere.
pub fn firmware_notes(store: &JobStore, guest: &Description) -> Vec<String> {
    if guest.copies.is_empty() {
        return Vec::new();
    }
    History::read(Directory::of(store, guest))
        .map_or_else(|error| vec![luna_client::failure::one_line(&error)], |history| history.notes(now_ms()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_that_has_only_moved_is_not_lost() {
        let state: Vec<u8> = std::iter::repeat_with(|| fastrand::u8(..)).take(800).collect();
        assert_eq!(lost_percent(&state, &[b"new", &state[..]].concat()), 0);
        assert_eq!(lost_percent(&state, &state[..600]), 25);
        assert_eq!(lost_percent(&state, &[0xff; 800]), 50);
    }

    #[test]
    fn an_old_loss_yields_to_a_smaller_recent_one() {
        let version = |day: i64, lost_percent| Version {
            file: day.to_string(),
            origin: None,
            time_ms: 0,
            replacement: Some(Replacement { time_ms: day * DAY_MS, origin: None, lost_percent }),
        };
        let losses = [(0, 49), (1, 49), (2, 49), (3, 49), (400, 20), (401, 1), (402, 1), (403, 1), (404, 1)];
        assert_eq!(surplus(&losses.map(|(day, lost_percent)| version(day, lost_percent)), 404 * DAY_MS), ["3", "401"]);
    }
}
