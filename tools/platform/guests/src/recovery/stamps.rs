//! Notices that a file has changed since a recovery has compared it with its copy, as when its guest was started meanwhile.

use super::planning::Recovery;
use anyhow::{Result, ensure};
use luna_client::escape::escaped;
use luna_recovery::{Action, Presence, Role};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The inode and the modification time of each file, if it exists.
pub struct Stamps(BTreeMap<PathBuf, Option<(u64, SystemTime)>>);

fn stamp_of(path: &Path) -> Option<(u64, SystemTime)> {
    let metadata = path.symlink_metadata().ok()?;
    Some((metadata.ino(), metadata.modified().ok()?))
}

impl Stamps {
    /// Call it before the files are compared.
    pub fn take(paths: impl IntoIterator<Item = PathBuf>) -> Self {
        Self(paths.into_iter().map(|path| (path.clone(), stamp_of(&path))).collect())
    }

    /// Accepts a file that the recovery itself has created.
    pub fn renew(&mut self, path: &Path) {
        self.0.insert(path.to_owned(), stamp_of(path));
    }
}

impl Recovery {
    /// The service may update its own files at any time, and other guests a shared disk that stays as it is.
    pub fn require_unchanged(&self, stamps: &Stamps) -> Result<()> {
        for (file, action) in self.facts.files.iter().zip(&self.plan.actions) {
            let is_left_out = *action == Action::Keep && file.presence != Presence::Same;
            let has_changed = stamps.0.get(&file.path).is_some_and(|stamp| *stamp != stamp_of(&file.path));
            ensure!(
                !has_changed || is_left_out || file.role == Role::Saved,
                "{} has changed in the meantime; keep the VM off, and run the command again",
                escaped(&file.path)
            );
        }
        Ok(())
    }
}
