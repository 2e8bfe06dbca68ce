//! Creates or replaces a small file atomically: its content is written to a temporary file on the same file system, which is then renamed.
//!
//! A caller creates a [`Replacement`], fills its [`Replacement::file`], and calls [`Replacement::commit`].
//!
//! Invariants:
//! - A reader finds either the old or the new content. [`Durability`] says what holds after a power failure.
//! - A symbolic link in the place of the temporary file or of the target is replaced, and never followed.

use crate::held_locks;
use crate::snapshots::names::dir_of;
use crate::temporary::{Unfinished, hidden_name};
use anyhow::Context;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The mode of a file whose permissions only the umask limits.
pub const DEFAULT_MODE: u32 = 0o666;

/// What [`Replacement::commit`] syncs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Nothing is synced. This suits tmpfs, and file systems that write the content before the rename by themselves.
    Unsynced,
    /// The file is synced before the rename. A power failure leaves the old or the new content, until the caller syncs the directory.
    Content,
    /// The directory of the target is also synced after the rename, so a power failure leaves the new content.
    ContentAndName,
}

/// Whether [`Replacement::commit`] depends on the locks of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockCheck {
    /// The target stays as it is if [`held_locks::require_all`] fails. That check waits while the mount of a lock has no daemon.
    RequireAll,
    /// The locks are not checked, so an unreachable volume cannot delay a file that lies elsewhere.
    Skip,
}

enum Temporary {
    Hidden(Unfinished),
    Named { path: PathBuf, file: File },
}

/// The new content of a file, under a temporary name.
pub struct Replacement {
    temporary: Temporary,
    modified: Option<SystemTime>,
}

impl From<Unfinished> for Replacement {
    fn from(unfinished: Unfinished) -> Self {
        Self { temporary: Temporary::Hidden(unfinished), modified: None }
    }
}

impl Replacement {
    /// Creates the temporary file in `directory` under a random name. An error or a signal removes it, as [`crate::temporary`] describes.
    pub fn hidden(directory: &Path, mode: u32) -> anyhow::Result<Self> {
        let unfinished = Unfinished::create(directory.join(hidden_name()), mode)?;
        Ok(unfinished.context("another command has removed its temporary file")?.into())
    }

    /// Creates the temporary file at `path`, which only the caller may use, and deletes any leftover there. This needs neither file locks nor
    /// a signal handler.
    ///
    /// An error leaves the temporary file behind, because a caller that has lost its lock may no longer own that name.
    pub fn named(path: PathBuf, mode: u32) -> io::Result<Self> {
        // A leftover that cannot be deleted makes the creation fail.
        let _ = fs::remove_file(&path);
        let file = File::options().write(true).create_new(true).mode(mode).open(&path)?;
        Ok(Self { temporary: Temporary::Named { path, file }, modified: None })
    }

    /// The temporary file, to which the caller gives its content, owner and attributes.
    pub fn file(&mut self) -> &mut File {
        match &mut self.temporary {
            Temporary::Hidden(unfinished) => &mut unfinished.file,
            Temporary::Named { file, .. } => file,
        }
    }

    /// Chooses the modification time. It is applied after the sync, so that writeback cannot overwrite it.
    pub fn set_modified(&mut self, time: SystemTime) {
        self.modified = Some(time);
    }

    /// Renames the temporary file to `target`.
    pub fn commit(mut self, target: &Path, durability: Durability, lock_check: LockCheck) -> io::Result<()> {
        if durability != Durability::Unsynced {
            self.file().sync_all()?;
        }
        if let Some(time) = self.modified {
            self.file().set_modified(time)?;
        }
        // The sync may take long, so the locks are checked after it.
        if lock_check == LockCheck::RequireAll {
            held_locks::require_all()?;
        }
        fs::rename(self.temporary_path(), target)?;
        if durability == Durability::ContentAndName {
            sync_directory(dir_of(target))?;
        }
        Ok(())
    }

    fn temporary_path(&self) -> &Path {
        match &self.temporary {
            Temporary::Hidden(unfinished) => unfinished.path(),
            Temporary::Named { path, .. } => path,
        }
    }
}

/// Makes the names in a directory durable.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    match File::open(directory)?.sync_all() {
        // Some network file systems cannot sync a directory.
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::temporary::Scratch;
    use anyhow::Result;
    use std::io::Write;
    use std::os::unix::fs::{MetadataExt, symlink};
    use std::time::Duration;

    #[test]
    fn the_target_changes_only_with_the_commit() -> Result<()> {
        let scratch = Scratch::create()?;
        let target = scratch.path().join("target");
        let date = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        for durability in [Durability::Unsynced, Durability::Content, Durability::ContentAndName] {
            for mut new in [Replacement::hidden(scratch.path(), 0o600)?, Replacement::named(scratch.path().join("new"), 0o600)?] {
                fs::write(&target, "old")?;
                new.set_modified(date);
                new.file().write_all(b"new")?;
                assert_eq!(fs::read(&target)?, b"old");
                new.commit(&target, durability, LockCheck::RequireAll)?;
                assert_eq!(fs::read(&target)?, b"new");
                assert_eq!(target.metadata()?.mode() & 0o777, 0o600);
                assert_eq!(target.metadata()?.modified()?, date);
            }
            assert_eq!(scratch.path().read_dir()?.count(), 1);
        }
        Ok(())
    }

    #[test]
    fn a_failed_commit_leaves_only_a_named_temporary_file() -> Result<()> {
        let scratch = Scratch::create()?;
        let target = scratch.path().join("directory");
        let named = scratch.path().join("new");
        fs::create_dir(&target)?;
        for new in [Replacement::hidden(scratch.path(), 0o600)?, Replacement::named(named.clone(), 0o600)?] {
            let error = new.commit(&target, Durability::Content, LockCheck::Skip).expect_err("a file cannot replace a directory");
            assert_eq!(error.kind(), ErrorKind::IsADirectory);
        }
        assert!(named.exists());
        assert_eq!(scratch.path().read_dir()?.count(), 2);
        Ok(())
    }

    #[test]
    fn symbolic_links_are_not_followed() -> Result<()> {
        let scratch = Scratch::create()?;
        let other = scratch.path().join("other");
        let target = scratch.path().join("target");
        let named = scratch.path().join("new");
        fs::write(&other, "other")?;
        symlink(&other, &target)?;
        symlink(&other, &named)?;
        let mut new = Replacement::named(named, DEFAULT_MODE)?;
        new.file().write_all(b"new")?;
        new.commit(&target, Durability::Unsynced, LockCheck::Skip)?;
        assert_eq!(fs::read(&target)?, b"new");
        assert_eq!(fs::read(&other)?, b"other");
        Ok(())
    }
}
