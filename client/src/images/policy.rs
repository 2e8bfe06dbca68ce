//! The search for images, and the rule of each feature for what it includes.

use super::entry::{Entry, has_image_extension};
use crate::escape::escaped;
use crate::snapshots::hidden;
use anyhow::{Context, Result};
use luna_format::image::MIN_IMAGE_BYTES;
use std::collections::BTreeSet;
use std::fs::DirEntry;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Which files a feature considers. Snapshots are among them; see [`Entry::is_snapshot`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// Every regular file at any depth, for `luna disks --all`.
    AllFiles,
    /// Whatever is large enough to matter for space and speed, even if it is hidden: for `luna disks`, `defrag` and `doctor`.
    LargeFiles,
    /// Large files and small images at any depth, but nothing hidden and nothing in `lost+found`.
    Schedule,
    /// The same, and the [hidden snapshots](hidden) of the policies.
    ScheduleWithSnapshots,
    /// All visible files of a single directory, because a failover also needs the VM's configuration.
    Replication,
}

/// The content of one directory, sorted by name.
#[derive(Debug, Default)]
pub struct Listing {
    /// All regular files, whether or not the policy [admits](Policy::admits) them.
    pub files: Vec<Entry>,
    /// Where the search continues.
    pub directories: Vec<PathBuf>,
    /// Symbolic links, special files and the other directories, unless the policy ignores them as hidden.
    pub skipped: Vec<PathBuf>,
}

impl Policy {
    /// Whether the feature considers this file.
    pub fn admits(self, file: &Entry) -> Result<bool> {
        match self {
            _ if self.ignores(&file.path) => Ok(false),
            Self::AllFiles => file.is_on_volume_with(0),
            Self::Schedule | Self::ScheduleWithSnapshots if has_image_extension(&file.path) => Ok(true),
            Self::Schedule | Self::ScheduleWithSnapshots => Ok(file.is_on_volume_with(MIN_IMAGE_BYTES)? || file.is_overlay()?),
            Self::LargeFiles => file.is_on_volume_with(MIN_IMAGE_BYTES),
            Self::Replication => Ok(true),
        }
    }

    /// Whether the feature passes over this file or directory because it is hidden.
    pub fn ignores(self, path: &Path) -> bool {
        let name = path.file_name().unwrap_or_default();
        match self {
            Self::AllFiles | Self::LargeFiles => false,
            Self::ScheduleWithSnapshots if name == hidden::DIRECTORY => false,
            Self::Schedule | Self::ScheduleWithSnapshots | Self::Replication => name.as_encoded_bytes().starts_with(b"."),
        }
    }

    fn enters(self, directory: &DirEntry, device: u64) -> bool {
        match self {
            Self::Replication => false,
            Self::Schedule | Self::ScheduleWithSnapshots if directory.file_name() == "lost+found" => false,
            // A schedule must fail for a directory that it cannot examine, or its VM would silently go without snapshots.
            _ => directory
                .metadata()
                .map_or(matches!(self, Self::Schedule | Self::ScheduleWithSnapshots), |metadata| metadata.dev() == device),
        }
    }

    /// Reads one directory, but not the attributes of its files.
    pub fn list(self, dir: &Path) -> io::Result<Listing> {
        let device = dir.metadata()?.dev();
        let mut entries: Vec<DirEntry> = dir.read_dir()?.collect::<io::Result<_>>()?;
        entries.sort_by_cached_key(DirEntry::file_name);
        let mut listing = Listing::default();
        for entry in entries {
            let path = entry.path();
            match entry.file_type() {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error),
                Ok(kind) if kind.is_file() => listing.files.push(Entry::new(path, entry.ino(), device)),
                Ok(_) if self.ignores(&path) => {}
                Ok(kind) if kind.is_dir() && self.enters(&entry, device) => listing.directories.push(path),
                Ok(_) => listing.skipped.push(path),
            }
        }
        Ok(listing)
    }

    /// All regular files in the directories that the policy enters. Those of a directory come before those below it. A directory that
    /// cannot be read yields an error, unless it has been deleted.
    pub fn walk(self, root: &Path) -> impl Iterator<Item = Result<Entry>> + use<> {
        let mut pending = vec![root.to_owned()];
        let mut files = Vec::new().into_iter();
        std::iter::from_fn(move || {
            loop {
                if let Some(file) = files.next() {
                    return Some(Ok(file));
                }
                let dir = pending.pop()?;
                match self.list(&dir) {
                    Ok(listing) => {
                        pending.extend(listing.directories.into_iter().rev());
                        files = listing.files.into_iter();
                    }
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    Err(error) => return Some(Err(error).with_context(|| format!("cannot read {}", escaped(&dir)))),
                }
            }
        })
    }

    /// The files below `root` that the policy admits, each under the first of its hard links. Those whose attributes cannot be read are left out.
    pub fn find(self, root: &Path) -> impl Iterator<Item = Result<Entry>> + use<> {
        let mut seen = BTreeSet::new();
        self.walk(root).filter(move |file| file.as_ref().map_or(true, |file| self.admits(file).unwrap_or(false) && seen.insert(file.inode)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::temporary::Scratch;
    use std::fs;

    #[test]
    fn each_policy_selects_its_files_from_the_same_tree() -> Result<()> {
        let scratch = Scratch::create()?;
        let root = scratch.path();
        for (names, bytes) in [("disk .hidden .old/a lost+found/7 vm/b", MIN_IMAGE_BYTES), ("100.conf efi.FD", 500)] {
            for path in names.split(' ').map(|name| root.join(name)) {
                fs::create_dir_all(path.parent().unwrap_or(root))?;
                fs::File::create(path)?.set_len(bytes)?;
            }
        }
        fs::hard_link(root.join("disk"), root.join("vm/same"))?;
        std::os::unix::fs::symlink("vm", root.join("link"))?;
        for (policy, names) in [
            (Policy::AllFiles, ".hidden 100.conf disk efi.FD .old/a lost+found/7 vm/b"),
            (Policy::LargeFiles, ".hidden disk .old/a lost+found/7 vm/b"),
            (Policy::Schedule, "disk efi.FD vm/b"),
            (Policy::Replication, "100.conf disk efi.FD"),
        ] {
            let found = policy.find(root).map(|file| Ok(escaped(file?.path.strip_prefix(root)?))).collect::<Result<Vec<_>>>()?;
            assert_eq!(found.join(" "), names, "{policy:?}");
        }
        assert_eq!(Policy::Replication.list(root)?.skipped, ["link", "lost+found", "vm"].map(|name| root.join(name)));
        Ok(())
    }
}
