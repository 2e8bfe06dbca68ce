//! Exports one file of a backup, on top of whatever the repository has of it already.
//!
//! Invariants:
//! - A chain continues only from the very snapshot that its last file holds. The export checks that, so names prove nothing.
//! - A differential export trusts the tables of the files that it replaces only after their checksums have matched.
//! - All data of a file is read at least once a month, so a wrong list of changes cannot last.

use super::manifest::{DAY_MS, Export, Manifest, SavedFile, time_of};
use super::repository::label;
use super::settings::FileSettings;
use super::templates::{Origin, Target};
use super::{snapshots, verify};
use anyhow::{Result, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::local_time::from_unix_ms;
use luna_client::progress::{self, Progress};
use luna_client::rights::{PRIVATE_MODE, Rights};
use luna_export::{ExportOptions, Increment, Reader, Relation, TargetFull};
use luna_inventory::jobs::JobStore;
use luna_inventory::vm_files::VmFile;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// After this time, a full export stops being the base of new ones. That limits how long deleted data stays, and what one damaged file costs.
const MAX_FULL_AGE_DAYS: u64 = 91;
/// A file is compared with its backup when a cycle begins after this time, which spreads the VMs over the week.
const MIN_COMPARISON_DAYS: u64 = 22;
/// From then on, any backup compares it.
const MAX_COMPARISON_DAYS: u64 = 30;

/// What a backup builds on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Level {
    /// The previous backup.
    Incremental,
    /// The last full backup, until that has become too old, or the changes reach half its size.
    Differential,
    /// At most a template.
    Full,
    /// Nothing.
    Standalone,
}

pub(crate) struct FileExport<'a> {
    pub store: &'a JobStore,
    pub working_directory: &'a Path,
    pub target: Target<'a>,
    /// The last backup of the same guest.
    pub previous: Option<&'a Manifest>,
    pub file: &'a VmFile,
    pub time_ms: i64,
}

/// The previous backup of the file.
struct Earlier<'a> {
    saved: &'a SavedFile,
    snapshot: PathBuf,
}

/// The file in the new backup.
pub(crate) struct Outcome {
    pub saved: SavedFile,
    /// What the administrator must know about the earlier backups.
    pub warning: Option<String>,
}

/// The new export, after those that it builds on.
struct Written {
    chain: Vec<Export>,
    size: u64,
}

fn days_between(one_ms: i64, other_ms: i64) -> u64 {
    one_ms.abs_diff(other_ms) / DAY_MS.unsigned_abs()
}

/// Fails like a full share if that has no room for another full export of these files. Filling the share to find out would make the backups
/// of other VMs fail too.
pub(crate) fn require_room_for_full<'a>(directory: &Path, files: impl IntoIterator<Item = &'a SavedFile>) -> io::Result<()> {
    let needed_bytes = files.into_iter().filter_map(|file| file.base().last()).fold(0, |sum, export| export.bytes.saturating_add(sum));
    let space = rustix::fs::statvfs(directory);
    let lacks_room = space.is_ok_and(|space| space.f_blocks > 0 && space.f_bavail.saturating_mul(space.f_frsize) < needed_bytes);
    if lacks_room { Err(ErrorKind::StorageFull.into()) } else { Ok(()) }
}

impl FileExport<'_> {
    /// After an error, the caller deletes the files whose names begin with that of the backup.
    pub(crate) fn run(&self, level: Level) -> Result<Outcome> {
        let path = self.store.relative(&self.file.path);
        ensure!(self.store.absolute(&path) == self.file.path, "the path of {} is not UTF-8; rename it", escaped(&self.file.path));
        let earlier = self.find_earlier(&path);
        let mut written = self.write_at(level, earlier.as_ref())?;
        let mut read_ms = earlier.as_ref().map_or(self.time_ms, |earlier| earlier.saved.last_read_ms());
        let mut warning = None;
        if written.chain.len() == 1 {
            read_ms = self.time_ms;
        } else if self.is_comparison_due(level, read_ms) {
            if let Some(doubt) = self.compare(&written, read_ms)? {
                // Without its snapshot, the chain cannot be continued, even if the full export fails.
                earlier.iter().for_each(|earlier| drop(fs::remove_file(&earlier.snapshot)));
                fs::remove_file(self.path_of(&self.name()))?;
                written = self.write(&[], None).inspect_err(|_| progress::warn(&doubt))?;
                warning = Some(doubt);
            }
            read_ms = self.time_ms;
        }
        let VmFile { id, role, .. } = *self.file;
        // It may have been deleted since its snapshot.
        let rights = Rights::of(&self.file.path).unwrap_or_else(|_| Rights::of_root(PRIVATE_MODE));
        let settings = FileSettings::of(&self.file.path);
        Ok(Outcome {
            saved: SavedFile { path, id, role, size: written.size, rights, settings, chain: written.chain, read_ms: Some(read_ms) },
            warning,
        })
    }

    fn snapshot(&self) -> PathBuf {
        snapshots::path_of(self.working_directory, self.target.backup, self.target.index)
    }

    fn name(&self) -> String {
        let file_name = self.file.path.file_name().unwrap_or_default().to_string_lossy();
        format!("{}.{}.{}.qcow2", self.target.backup, self.target.index, label(&file_name))
    }

    fn path_of(&self, name: &str) -> PathBuf {
        self.target.set.directory.join(name)
    }

    fn find_earlier(&self, path: &str) -> Option<Earlier<'_>> {
        let previous = self.previous?;
        let find = |matches: &dyn Fn(&SavedFile) -> bool| previous.files.iter().position(matches);
        let index = find(&|saved| saved.id == self.file.id).or_else(|| find(&|saved| saved.path == path))?;
        Some(Earlier { saved: &previous.files[index], snapshot: snapshots::path_of(self.working_directory, &previous.name, index) })
    }

    fn write_at(&self, level: Level, earlier: Option<&Earlier<'_>>) -> Result<Written> {
        let is_intact = |earlier: &&Earlier<'_>| {
            let checked = self.target.set.check_file(earlier.saved);
            checked.inspect_err(|error| progress::warn(format!("{}; starting a new chain", one_line(error)))).is_ok()
        };
        let written = match level {
            Level::Incremental => earlier.filter(is_intact).map(|earlier| self.write_incremental(earlier)),
            Level::Differential => earlier.filter(is_intact).map(|earlier| self.write_differential(earlier)),
            Level::Full => None,
            Level::Standalone => return self.write(&[], None),
        };
        if let Some(written) = written.transpose()?.flatten() {
            return Ok(written);
        }
        if level == Level::Differential {
            require_room_for_full(&self.target.set.directory, earlier.map(|earlier| earlier.saved))?;
        }
        match self.write_on_template() {
            Ok(Some(written)) => return Ok(written),
            Ok(None) => {}
            Err(error) if error.is::<TargetFull>() => return Err(error),
            Err(error) => progress::warn(format!("{} is stored without its template: {}", escaped(&self.file.path), one_line(&error))),
        }
        self.write(&[], None)
    }

    fn write(&self, below: &[Export], increment: Option<Increment<'_>>) -> Result<Written> {
        let file = self.name();
        let compression = self.target.compression;
        let exported =
            luna_export::export(ExportOptions { snapshot: &self.snapshot(), file: &self.path_of(&file), increment, compression })?;
        let top = Export { file, bytes: exported.file_bytes, checksum: Some(exported.checksum) };
        Ok(Written { chain: [below, &[top]].concat(), size: exported.size })
    }

    /// `None` if the chain cannot be continued.
    fn write_incremental(&self, earlier: &Earlier<'_>) -> Result<Option<Written>> {
        let backing = self.target.set.top_of(earlier.saved);
        let increment = Increment { since: &earlier.snapshot, backing: &backing, relation: Relation::Export };
        luna_export::can_continue(&self.snapshot(), increment).then(|| self.write(&earlier.saved.chain, Some(increment))).transpose()
    }

    /// `None` if a full export is due, or is the only possible one.
    fn write_differential(&self, earlier: &Earlier<'_>) -> Result<Option<Written>> {
        let set = self.target.set;
        let (base, replaced) = earlier.saved.chain.split_at(earlier.saved.base().len());
        let is_recent = |full: &&Export| time_of(&full.file).is_some_and(|full_ms| days_between(full_ms, self.time_ms) < MAX_FULL_AGE_DAYS);
        let Some(full) = base.last().filter(is_recent) else { return Ok(None) };
        let backing = self.path_of(&full.file);
        let top = set.top_of(earlier.saved);
        let increment = Increment { since: &earlier.snapshot, backing: &backing, relation: Relation::Below(&top) };
        let is_small = || -> Result<bool> {
            Ok(luna_export::changed_bytes(&self.snapshot(), increment)? <= Reader::open(&backing)?.own_data_bytes()? / 2)
        };
        if !is_small().unwrap_or(false) || !self.verify(replaced).is_empty() {
            return Ok(None);
        }
        self.write(base, Some(increment)).map(Some)
    }

    /// `None` if the file is no clone, or gains nothing from its template.
    fn write_on_template(&self) -> Result<Option<Written>> {
        let snapshot = self.snapshot();
        let Some(origin) = Origin::of(&snapshot, self.working_directory)? else { return Ok(None) };
        let Some(template) = origin.provide(self.store, &self.target, &snapshot)? else { return Ok(None) };
        let backing = self.path_of(&template.file);
        self.write(&[template], Some(Increment { since: origin.path(), backing: &backing, relation: Relation::SameContent })).map(Some)
    }

    /// Returns a sentence for each of these exports that cannot be trusted, and marks the damaged ones.
    fn verify(&self, exports: &[Export]) -> Vec<String> {
        let progress = Progress::begin("verifying", exports.iter().fold(0, |sum, export| export.bytes.saturating_add(sum)));
        let mut damage = Vec::new();
        for export in exports {
            let result = verify::verify_export(self.target.set, export, &progress);
            // A soft mount may have timed out. Whether that lasts is for the daily verification to find out.
            if result.as_ref().err().is_none_or(|error| !error.is::<io::Error>() && self.path_of(&export.file).is_file()) {
                verify::note_result(self.target.set, export, result.is_ok());
            }
            damage.extend(result.err().as_ref().map(one_line));
        }
        damage.iter().for_each(progress::warn);
        damage
    }

    fn is_comparison_due(&self, level: Level, read_ms: i64) -> bool {
        days_between(read_ms, self.time_ms) >= if level == Level::Incremental { MAX_COMPARISON_DAYS } else { MIN_COMPARISON_DAYS }
    }

    /// `None` if the new backup has the content of the snapshot. Otherwise it must be replaced, and the sentence says why.
    fn compare(&self, written: &Written, read_ms: i64) -> Result<Option<String>> {
        let difference = luna_export::first_difference(&self.snapshot(), &self.path_of(&self.name()));
        if let Ok(None) = difference {
            return Ok(None);
        }
        let shown = escaped(&self.file.path);
        if let Some(damage) = self.verify(&written.chain[..written.chain.len() - 1]).first() {
            return Ok(Some(format!("{shown} needs a full backup, because {damage}")));
        }
        let since = from_unix_ms(read_ms).map_or_default(|time| format!(" since {time}"));
        Ok(difference?.map(|offset| {
            format!(
                "{shown} needs a full backup, because it differed from its intact backup at offset {offset}; its backups{since} may \
                 be wrong, so please report this"
            )
        }))
    }
}
