//! The backups of one VM, which share a directory. If its ID or its path was reused, they belong to several guests.

use super::long_term::Counts;
use super::manifest::{Manifest, SavedFile, sequence_of};
use super::{script_chains, share_files};
use anyhow::{Context, Result, bail, ensure};
use luna_client::escape::escaped;
use luna_client::failure::one_line;
use luna_client::progress;
use luna_inventory::kubernetes;
use luna_inventory::vm_files::{Role, resolve_reference};
use rustix::fs::OFlags;
use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

pub(crate) const MANIFEST_SUFFIX: &str = ".json";
/// It is separate from the manifests, because early releases did not pass it on from one to the next.
const LONG_TERM_FILE: &str = "retention.json";
/// An empty file with this suffix marks the export whose checksum was found wrong.
pub(crate) const DAMAGED_SUFFIX: &str = ".damaged";

/// Where a set lies in the repository that the user has specified.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Placement {
    /// Where the backups of its VM are written.
    #[default]
    Original,
    /// In a subdirectory or under another name, while the original exists too.
    Copy,
    /// Likewise, but without an original. It may have been archived, or belong to a nested repository.
    Elsewhere,
}

/// How the command line of a pruning has selected a set.
#[derive(Clone, Debug, Default)]
pub(crate) enum Specified {
    /// As one of the VMs of a volume or a directory.
    #[default]
    InBulk,
    /// By this path of its VM or of its own directory.
    ByPath(String),
    /// By this name or ID of one of its guests, or this end of its path.
    ByName(String),
}

/// The content of the directory when it was read.
#[derive(Clone, Debug, Default)]
pub struct BackupSet {
    /// Where it is.
    pub directory: PathBuf,
    /// The path of the VM within its volume.
    pub source: String,
    /// Oldest first.
    pub backups: Vec<Manifest>,
    /// A sentence for each manifest that cannot be read.
    pub unreadable: Vec<String>,
    /// The script of earlier releases has made it. Such a set is never changed.
    pub is_from_script: bool,
    /// Whether it is the original.
    pub placement: Placement,
    /// The name by which its backups were selected.
    pub(crate) selected_name: Option<String>,
    /// How a pruning has selected it.
    pub(crate) specified: Specified,
    /// It is reduced to the backups of a guest whose path another one has taken.
    pub(crate) is_former: bool,
    /// The backups of earlier releases whose owners have not been stored yet.
    pub(crate) without_stored_owner: BTreeSet<String>,
    pub(crate) names: BTreeSet<String>,
    /// The exports that have failed a verification.
    pub(crate) damaged: BTreeSet<String>,
}

pub(crate) fn names_in(directory: &Path) -> Result<BTreeSet<String>> {
    let list = || -> io::Result<_> { directory.read_dir()?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect() };
    list().with_context(|| format!("cannot read {}", escaped(directory)))
}

/// Admits one command at a time to a set, as far as the share has locks.
pub(crate) fn lock(directory: &Path) -> Result<File> {
    let path = directory.join(".lock");
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .custom_flags((OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed())
        .open(&path);
    let file = file.with_context(|| format!("cannot write to {}", escaped(&path)))?;
    if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
        bail!("another command is changing {}; try again when it has finished", escaped(directory));
    }
    Ok(file)
}

fn read_manifest(directory: &Path, file: &str) -> Result<Manifest> {
    let manifest = Manifest::parse(&share_files::read(&directory.join(file))?)?;
    ensure!(file.strip_suffix(MANIFEST_SUFFIX) == Some(&manifest.name), "it has been renamed");
    Ok(manifest)
}

/// Any one manifest of a set that can be read. It tells whose set that is.
pub(crate) fn sample_manifest(directory: &Path) -> Option<Manifest> {
    let names = names_in(directory).ok()?;
    names.iter().rev().filter(|name| is_manifest(name)).find_map(|name| read_manifest(directory, name).ok())
}

fn is_manifest(name: &str) -> bool {
    name.ends_with(MANIFEST_SUFFIX) && sequence_of(name).is_some()
}

impl BackupSet {
    pub(crate) fn read(directory: &Path) -> Result<Self> {
        let mut set = Self { directory: directory.to_owned(), names: names_in(directory)?, ..Self::default() };
        set.damaged = set.names.iter().filter_map(|name| name.strip_suffix(DAMAGED_SUFFIX)).map(String::from).collect();
        for file in set.names.iter().filter(|name| is_manifest(name)) {
            match read_manifest(directory, file) {
                Ok(manifest) => set.backups.push(manifest),
                Err(error) => set.unreadable.push(format!("cannot read {}: {}", escaped(directory.join(file)), one_line(&error))),
            }
        }
        set.backups.sort_by_key(|backup| sequence_of(&backup.name));
        set.find_owners();
        if set.backups.is_empty() && set.unreadable.is_empty() {
            for found in script_chains::find(directory, &set.names) {
                set.is_from_script = true;
                match found {
                    Ok(manifest) => set.backups.push(manifest),
                    Err(error) => set.unreadable.push(one_line(&error)),
                }
            }
        }
        let own_name = || directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
        set.source = set.backups.last().map_or_else(own_name, |newest| newest.source.clone());
        Ok(set)
    }

    /// The UUID of the VM's volume. `None` if no manifest can be read, or if the script has made the set.
    pub fn volume(&self) -> Option<&str> {
        self.backups.last().filter(|_| !self.is_from_script).map(|newest| newest.volume.as_str())
    }

    /// The backups that have any of these files, as a VM called `source` that has no other files but backing files. It is for reading only.
    pub(crate) fn narrowed(&self, source: &str, paths: &BTreeSet<&str>) -> Option<Self> {
        let is_wanted = |file: &SavedFile| paths.contains(file.path.as_str());
        let narrow = |backup: &Manifest| {
            let has_disk = backup.disks().any(is_wanted);
            let mut backup = backup.clone();
            backup.files.retain(|file| is_wanted(file) || has_disk && file.role == Role::Dependency);
            backup.links.retain(|link, target| {
                backup.files.iter().any(|file| resolve_reference(link.as_ref(), target.as_ref()).ends_with(&file.path))
            });
            backup.keep_defects_of(paths);
            backup
        };
        let backups: Vec<_> = self.backups.iter().filter(|backup| backup.files.iter().any(is_wanted)).map(narrow).collect();
        (!backups.is_empty()).then(|| Self { source: source.to_owned(), backups, ..self.clone() })
    }

    /// Whether its VM is a Kubernetes claim that has moved to the directory of `later` since its last backup.
    pub(crate) fn has_moved_to(&self, later: &Self) -> bool {
        let last_backup_ms = |set: &Self| set.backups.last().map(|newest| newest.time_ms);
        kubernetes::is_move(&self.source, &later.source) && last_backup_ms(self) < last_backup_ms(later)
    }

    /// The backups of a Kubernetes claim, as if they had been made in the directory of `later`. It is for reading only.
    pub(crate) fn moved_to(&self, later: &Self) -> Self {
        let mut moved = Self { source: later.source.clone(), ..self.clone() };
        let Some(newest) = later.backups.last() else { return moved };
        for backup in &mut moved.backups {
            backup.source.clone_from(&newest.source);
            backup.names.clone_from(&newest.names);
            backup.directories.clone_from(&newest.directories);
            backup.quotas.clone_from(&newest.quotas);
            for file in &mut backup.files {
                if let Ok(name) = Path::new(&file.path).strip_prefix(&self.source) {
                    file.path = Path::new(&later.source).join(name).to_string_lossy().into_owned();
                }
                // They include the claim.
                if let Some(current) = newest.files.iter().find(|current| current.path == file.path) {
                    file.settings.clone_from(&current.settings);
                }
            }
        }
        moved
    }

    /// Whether the newest backup may be among those that cannot be read.
    pub(crate) fn is_newest_unreadable(&self) -> bool {
        let newest = self.names.iter().filter(|name| name.ends_with(MANIFEST_SUFFIX)).filter_map(|name| sequence_of(name)).max();
        self.is_from_script || self.backups.is_empty() || newest > self.backups.last().and_then(|backup| sequence_of(&backup.name))
    }

    /// Checks that all exports of a backup are present, whole and unmodified, by their headers and lengths. It reads no data.
    pub fn check(&self, backup: &Manifest) -> Result<()> {
        backup.files.iter().try_for_each(|file| self.check_file(file))
    }

    pub(crate) fn is_marked_damaged(&self, backup: &Manifest) -> bool {
        backup.exports().any(|export| self.damaged.contains(&export.file))
    }

    pub(crate) fn check_file(&self, file: &SavedFile) -> Result<()> {
        if let Some(export) = file.chain.iter().find(|export| self.damaged.contains(&export.file)) {
            bail!("{} has failed its verification", escaped(self.directory.join(&export.file)));
        }
        self.check_chain(file)
    }

    /// Ignores the results of earlier verifications.
    pub(crate) fn check_chain(&self, file: &SavedFile) -> Result<()> {
        let top = self.top_of(file);
        let directory = self.directory.canonicalize()?;
        let found = luna_export::read_chain(&top)?;
        progress::note_step();
        let expected = file.chain.iter().rev().map(|export| (directory.join(&export.file), export.bytes));
        let is_same = found.size == file.size && found.files.into_iter().map(|link| (link.path, link.bytes)).eq(expected);
        ensure!(is_same, "{} has been replaced by another export", escaped(&top));
        Ok(())
    }

    /// The qcow2 file that `qemu-img` converts to get this file back.
    pub fn top_of(&self, file: &SavedFile) -> PathBuf {
        self.directory.join(file.chain.last().map_or("", |export| &export.file))
    }

    /// Its weekly, monthly and yearly retention.
    pub(crate) fn long_term_counts(&self) -> Result<Counts> {
        let path = self.directory.join(LONG_TERM_FILE);
        let read = || -> Result<Counts> { Ok(serde_json::from_slice(&share_files::read(&path)?)?) };
        let counts = self.names.contains(LONG_TERM_FILE).then(read).unwrap_or(Ok(Counts::new()));
        counts.with_context(|| format!("cannot read {}, so nothing is pruned until you repair or delete it", escaped(&path)))
    }

    pub(crate) fn store_long_term_counts(&self, counts: &Counts) -> Result<()> {
        share_files::write_json(&self.directory.join(LONG_TERM_FILE), "retention", counts)
    }

    /// Creates or replaces a manifest, atomically and durably.
    pub(crate) fn write(&self, manifest: &Manifest) -> Result<()> {
        let path = self.directory.join(format!("{}{MANIFEST_SUFFIX}", manifest.name));
        share_files::write_json(&path, "manifest", manifest)
    }
}
