//! Shows other jobs that a VM is being restored, and lets a repeated restore continue with the same backup.
//!
//! Invariant: each directory has its mark before the first file of the VM is written, and keeps it until the guest is ready to start.

use super::content::hidden_beside;
use crate::set::BackupSet;
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::replacement::{Durability, LockCheck, Replacement, sync_directory};
use luna_client::snapshots::names::dir_of;
use luna_inventory::jobs::short_hash;
use luna_inventory::restore_marks::{Mark, RESTORE_MARK};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

/// The marks of one VM, which need not exist.
pub(super) struct Marks<'a> {
    pub set: &'a BackupSet,
    pub into: &'a Path,
}

impl Marks<'_> {
    fn beside(&self, file: &str) -> PathBuf {
        let is_own_directory = Path::new(file).parent() == Some(Path::new(&self.set.source));
        let suffix = if is_own_directory { String::new() } else { format!(".{}", short_hash(&[&self.set.source])) };
        self.into.join(file).with_file_name(format!("{RESTORE_MARK}{suffix}"))
    }

    /// An interrupted restore may have used another backup, with files in other directories.
    fn existing(&self) -> impl Iterator<Item = PathBuf> {
        let files: BTreeSet<&str> = self.set.backups.iter().flat_map(|backup| &backup.files).map(|file| file.path.as_str()).collect();
        files.into_iter().map(|file| self.beside(file)).collect::<BTreeSet<_>>().into_iter().filter(|path| path.exists())
    }

    /// The name of the backup that an unfinished restore has chosen.
    pub(super) fn unfinished(&self) -> Option<String> {
        self.existing().find_map(|path| Mark::read(&path)).map(|mark| mark.backup)
    }

    /// The directories of the files must exist.
    pub(super) fn set<'f>(&self, backup: &str, files: impl Iterator<Item = &'f str>) -> Result<()> {
        let mut marks: BTreeMap<PathBuf, Vec<String>> =
            self.existing().map(|path| (path.clone(), Mark::read(&path).and_then(|mark| mark.file_names).unwrap_or_default())).collect();
        for file in files {
            marks.entry(self.beside(file)).or_default().extend(file.rsplit('/').next().map(String::from));
        }
        for (path, mut file_names) in marks {
            file_names.sort();
            file_names.dedup();
            let mark = Mark { backup: backup.to_owned(), file_names: Some(file_names) };
            let mut new = Replacement::from(hidden_beside(&path, 0o644)?);
            new.file().write_all(mark.encode().as_bytes())?;
            new.commit(&path, Durability::ContentAndName, LockCheck::Skip)?;
        }
        Ok(())
    }

    /// Also clears the marks of other restores, such as that of a single disk, if all their files are among the `restored` ones.
    pub(super) fn clear(&self, restored: &BTreeSet<&Path>) -> Result<()> {
        let is_settled = |path: &PathBuf| {
            let file_names =
                path.file_name().filter(|name| name.to_string_lossy().starts_with(RESTORE_MARK)).and_then(|_| Mark::read(path)?.file_names);
            file_names.is_some_and(|names| names.iter().all(|name| restored.contains(path.with_file_name(name).as_path())))
        };
        let directories: BTreeSet<&Path> = restored.iter().map(|path| dir_of(path)).collect();
        let neighbors = directories.into_iter().flat_map(fs::read_dir).flatten().flatten().map(|entry| entry.path());
        self.existing().chain(neighbors.filter(is_settled)).collect::<BTreeSet<_>>().into_iter().try_for_each(|path| {
            fs::remove_file(&path).and_then(|()| sync_directory(dir_of(&path))).with_context(|| format!("cannot delete {}", escaped(&path)))
        })
    }
}
