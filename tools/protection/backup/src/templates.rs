//! Stores the data that clones have in common only once. The full export of each clone builds on a hard link to one export of their origin.
//!
//! Invariants:
//! - Each set has its own name for the file, so it is complete, and the share counts the references. Pruning needs to know nothing of this.
//! - A template holds a version from which the disk descends, never what another clone has written since.
//! - A file that is known to be damaged gets no further link.

use super::manifest::{Export, Manifest, template_key_in, template_name};
use super::set::{BackupSet, DAMAGED_SUFFIX, names_in};
use anyhow::{Context, Result, ensure};
use luna_client::progress::{self, Progress};
use luna_client::replacement::sync_directory;
use luna_client::rights::PRIVATE_MODE;
use luna_client::snapshots::attribute::{make, token, volume_of};
use luna_client::snapshots::changes::Changes;
use luna_client::snapshots::names::dir_of;
use luna_client::temporary::{Unfinished, hidden_name};
use luna_export::{Compression, ExportOptions};
use luna_format::BLOCK_U64;
use luna_format::attribute::MakeAction;
use luna_inventory::disks::{Ancestor, SpaceReader, ancestor_of};
use luna_inventory::jobs::{JobStore, StoreLock, short_hash};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A smaller template would save less than its tables take.
const MIN_TEMPLATE_BYTES: u64 = 2 << 20;
/// Each snapshot that was taken of a clone lies between it and its template.
const MAX_GENERATIONS: u32 = 400;
const LOCK_WAIT: Duration = Duration::from_secs(1);
/// A clone waits this long for the job that exports its template, plus the time for the data at the following rate.
const MIN_PATIENCE: Duration = Duration::from_mins(5);
const SLOW_EXPORT_BYTES_PER_SECOND: u64 = 10 << 20;

/// The version from which a disk and other clones have branched off.
pub(crate) struct Origin {
    /// A snapshot with its content, which is deleted when this is dropped.
    snapshot: Unfinished,
    version: Ancestor,
    key: String,
}

/// Where the volume has last seen a template. Losing this only costs a search of the repository.
#[derive(Serialize, Deserialize)]
struct Link {
    directory: PathBuf,
    export: Export,
}

impl Link {
    fn path(&self) -> PathBuf {
        self.directory.join(&self.export.file)
    }

    fn has_right_checksum(&self) -> bool {
        luna_export::checksum_of(&self.path(), &Progress::begin("verifying", self.export.bytes)).ok() == self.export.checksum
    }

    fn is_usable(&self) -> bool {
        let path = self.path();
        let is_whole =
            luna_export::read_chain(&path).is_ok_and(|chain| chain.files.len() == 1 && chain.files[0].bytes == self.export.bytes);
        is_whole && !path.is_symlink() && !self.directory.join(format!("{}{DAMAGED_SUFFIX}", self.export.file)).exists()
    }
}

/// The names of a template in all sets beside this one, and in itself.
pub(crate) fn links_to(key: &str, set: &BackupSet) -> impl Iterator<Item = PathBuf> {
    let repository = dir_of(&set.directory);
    let directories = names_in(repository).unwrap_or_default().into_iter().map(|name| repository.join(name));
    directories.filter(|directory| !directory.is_symlink()).flat_map(move |directory| {
        progress::note_step();
        let names = names_in(&directory).unwrap_or_default().into_iter().filter(move |name| template_key_in(name) == Some(key));
        names.map(move |name| directory.join(name))
    })
}

fn search(key: &str, set: &BackupSet) -> Option<Link> {
    links_to(key, set).find_map(|path| {
        let other = BackupSet::read(dir_of(&path)).ok()?;
        let export = other.backups.iter().flat_map(|backup| backup.exports()).find(|export| path.ends_with(&export.file))?.clone();
        Some(Link { directory: other.directory, export }).filter(Link::is_usable)
    })
}

fn has_hard_links(directory: &Path) -> bool {
    let probe = directory.join(".link");
    let _ = fs::remove_file(&probe);
    fs::hard_link(directory.join(".lock"), &probe).and_then(|()| fs::remove_file(&probe)).is_ok()
}

fn new_file(directory: &Path, action: MakeAction<'_>) -> Result<Unfinished> {
    let new = Unfinished::create(directory.join(hidden_name()), PRIVATE_MODE)?.context("its temporary file has been removed")?;
    make(&new.file, action)?;
    Ok(new)
}

fn wait_for_lock(store: &JobStore, name: &str, template_bytes: u64) -> Result<StoreLock> {
    let deadline = Instant::now() + MIN_PATIENCE + Duration::from_secs(template_bytes / SLOW_EXPORT_BYTES_PER_SECOND);
    loop {
        if let Some(lock) = store.lock_within(name, LOCK_WAIT)? {
            return Ok(lock);
        }
        ensure!(Instant::now() < deadline, "the job that exports it takes too long");
        // Waiting for that job is no stall.
        progress::note_step();
    }
}

impl Origin {
    /// The ancestor of a snapshot that has the most children. `directory` takes its temporary files.
    pub(crate) fn of(snapshot: &Path, directory: &Path) -> Result<Option<Self>> {
        let spaces = SpaceReader::quick();
        let ancestors =
            (1..MAX_GENERATIONS).map_while(|generations| Some((generations, ancestor_of(&spaces, snapshot, generations).ok()?)));
        let forks = ancestors.filter(|(_, version)| version.children > 1 && version.blocks * BLOCK_U64 >= MIN_TEMPLATE_BYTES);
        // Of equal ones, this takes the nearest, which has the least data that the disk never had.
        let Some((generations, version)) = forks.min_by_key(|(_, version)| Reverse(version.children)) else { return Ok(None) };
        let clone = new_file(directory, MakeAction::CloneAncestor { token: &token(snapshot)?, generations })?;
        let Ancestor { inode, generation, size, mtime_ns, .. } = ancestor_of(&spaces, clone.path(), 1)?;
        ensure!((inode, generation) == (version.inode, version.generation), "a snapshot has just been deleted");
        let key = short_hash(&[&volume_of(snapshot)?, &format!("{inode} {generation} {size} {mtime_ns}")]);
        Ok(Some(Self { snapshot: new_file(directory, MakeAction::Snapshot(&token(clone.path())?))?, version, key }))
    }

    /// The path of a snapshot with its content.
    pub(crate) fn path(&self) -> &Path {
        self.snapshot.path()
    }

    /// The data of a descendant that differs from it.
    fn changed_bytes(&self, snapshot: &Path) -> Result<u64> {
        let changes = Changes::between(self.path(), snapshot, snapshot.metadata()?.len())?.inspect(|_| progress::note_step());
        changes.map(|range| range.map(|range| if range.has_data { range.length } else { 0 })).sum()
    }

    /// Gives a set the template for the file `index` of a backup, whose snapshot is `snapshot`. `None` if that would save no space, or if the
    /// share cannot link it.
    pub(crate) fn provide(&self, store: &JobStore, target: &Target<'_>, snapshot: &Path) -> Result<Option<Export>> {
        let Target { set, backup, index, compression } = *target;
        let used_bytes = snapshot.metadata()?.blocks() * 512;
        let changed_bytes = self.changed_bytes(snapshot)?;
        if changed_bytes > used_bytes / 10 * 9 || !has_hard_links(&set.directory) {
            return Ok(None);
        }
        let is_this = |name: &str| template_key_in(name) == Some(&self.key);
        let was_damaged = set.damaged.iter().any(|name| is_this(name));
        // A mirror would store the file again for each further name.
        let mut own = set.backups.last().into_iter().flat_map(Manifest::exports).filter(|export| is_this(&export.file));
        let is_reusable = |export: &&Export| {
            !set.damaged.contains(&export.file) && Link { directory: set.directory.clone(), export: (*export).clone() }.is_usable()
        };
        if let Some(export) = own.find(is_reusable) {
            return Ok(Some(export.clone()));
        }
        let name = format!("template-{}", short_hash(&[&dir_of(&set.directory).to_string_lossy(), &self.key]));
        let _lock = wait_for_lock(store, &name, self.version.blocks * BLOCK_U64)?;
        let file = template_name(backup, index, &self.key);
        let path = set.directory.join(&file);
        // The marks of the other sets may still be pending.
        let is_intact = |link: &Link| !was_damaged || link.has_right_checksum();
        let remembered = store.read::<Link>(&name).ok().flatten().filter(Link::is_usable);
        let export = if let Some(link) = remembered.or_else(|| search(&self.key, set)).filter(is_intact) {
            // Two sets may lie on different file systems, and the number of links is limited.
            if fs::hard_link(link.path(), &path).is_err() {
                return Ok(None);
            }
            sync_directory(&set.directory)?;
            Export { file, ..link.export }
        } else {
            // The first clone also stores what it has overwritten since. Each further one justifies a tenth of its size.
            let allowance = used_bytes / 10 * u64::from((self.version.children - 1).min(10));
            if self.version.blocks * BLOCK_U64 + changed_bytes > used_bytes + allowance {
                return Ok(None);
            }
            let exported = luna_export::export(ExportOptions { snapshot: self.path(), file: &path, increment: None, compression })?;
            Export { file, bytes: exported.file_bytes, checksum: Some(exported.checksum) }
        };
        // The newest link lasts longest.
        let _ = store.write(&name, &Link { directory: set.directory.clone(), export: export.clone() });
        Ok(Some(export))
    }
}

/// Where a new export goes, and how it is written.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub set: &'a BackupSet,
    /// The name of the backup.
    pub backup: &'a str,
    /// The position of the file in it.
    pub index: usize,
    pub compression: Option<Compression>,
}
