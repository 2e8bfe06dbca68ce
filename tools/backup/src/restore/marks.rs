//! Shows other jobs that a VM is being restored, and lets a repeated restore continue with the same backup.
//!
//! Invariant: the mark is durable before the first file of the VM appears, and stays until the last one has.

use super::manifest::Manifest;
use super::set::sync_directory;
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::images::restore_marks::RESTORE_MARK;
use luna_client::snapshots::names::dir_of;
use luna_client::temporary::{Unfinished, hidden_name};
use std::fs;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

const MAX_MARK_BYTES: u64 = 1024;

/// The mark of one VM, which need not exist.
pub(crate) struct RestoreMark {
    /// Relative to the root of the volume.
    pub(crate) relative_path: String,
    path: PathBuf,
}

impl RestoreMark {
    /// `None` if the VM is a list of images. Its backups fail anyway while one of those is missing.
    pub(crate) fn of(backup: &Manifest, into: &Path) -> Option<Self> {
        let resident =
            backup.files.iter().map(|file| Path::new(&file.path)).find(|path| path.parent() == Some(Path::new(&backup.source)))?;
        let relative_path = resident.with_file_name(RESTORE_MARK).to_string_lossy().into_owned();
        Some(Self { path: into.join(&relative_path), relative_path })
    }

    /// The name of the backup that an unfinished restore has chosen.
    pub(crate) fn read(&self) -> Option<String> {
        self.path.symlink_metadata().ok().filter(|about| about.is_file() && about.len() <= MAX_MARK_BYTES)?;
        fs::read_to_string(&self.path).ok().map(|line| line.trim_end().to_owned())
    }

    pub(crate) fn set(&self, backup: &Manifest) -> Result<()> {
        let hidden = self.path.with_file_name(hidden_name());
        let mut new = Unfinished::create(hidden, 0o644)?.context("another command has removed its temporary file; try again")?;
        writeln!(new.file, "{}", backup.name)?;
        new.file.sync_all()?;
        fs::rename(new.path(), &self.path)?;
        Ok(sync_directory(dir_of(&self.path))?)
    }

    pub(crate) fn clear(&self) -> Result<()> {
        match fs::remove_file(&self.path).and_then(|()| sync_directory(dir_of(&self.path))) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            cleared => cleared.with_context(|| format!("cannot delete {}", escaped(&self.path))),
        }
    }
}
