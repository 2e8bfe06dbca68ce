//! A new image or snapshot, under a hidden name.
//!
//! It follows the conventions of `luna_client::temporary`, so the commands hide it and clean up after a killed driver. That module is not
//! used, because it holds one lock for all volumes during its I/O, and deletes even a published file when a signal arrives.

use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::held_locks;
use luna_client::snapshots::attribute::{explain, make};
use luna_client::snapshots::new_file::{NewKind, remove_left};
use luna_client::snapshots::source::Source;
use luna_client::temporary::hidden_name;
use luna_format::attribute::MakeAction;
use rustix::fs::{CWD, RenameFlags};
use rustix::io::Errno;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Dropping it removes the file, unless it was published.
pub(super) struct Draft {
    pub(super) path: PathBuf,
    pub(super) file: File,
}

impl Draft {
    /// Also removes the drafts that killed calls have left in `dir`.
    pub(super) fn create(dir: &Path) -> Result<Self> {
        remove_left(std::iter::once(dir));
        let path = dir.join(hidden_name());
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path);
        let draft = Self { path, file: file.with_context(|| format!("cannot create a file in {}", escaped(dir)))? };
        draft.file.try_lock()?;
        Ok(draft)
    }

    /// Gives the empty file the content of `source`, without copying data.
    pub(super) fn fill(&self, kind: NewKind, source: &Path) -> Result<()> {
        let pinned = Source::open(source)?;
        let token = pinned.token()?;
        let action = if kind == NewKind::Snapshot { MakeAction::Snapshot(&token) } else { MakeAction::Clone(&token) };
        let made = make(&self.file, action).map_err(|errno| match errno {
            Errno::NOSPC => errno.into(),
            _ => explain(errno, &self.path, source, &[source.to_owned()]),
        });
        made.with_context(|| format!("cannot create a {kind} of {}", escaped(source)))
    }

    /// Gives the file its name, which is durable after `Store::sync`.
    pub(super) fn publish(self, target: &Path) -> Result<()> {
        held_locks::require_those_of_thread()?;
        let renamed = rustix::fs::renameat_with(CWD, &self.path, CWD, target, RenameFlags::NOREPLACE);
        renamed.with_context(|| format!("cannot create {}", escaped(target)))
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
        // Until FUSE has reported the close, the lock would refuse an attachment.
        let _ = self.file.unlock();
    }
}
