//! Notices when a file that a VM of this host uses as a disk loses its last name, on whichever host.
//!
//! A handle counts as a VM's if it takes QEMU's image locks, or if it has opened an existing image for writing. The creator of a temporary
//! file does neither, and nor does a backup that reads an image.
//!
//! Invariant: this only reads, and a deletion pays nothing for it. So the path is remembered in memory while the file still has one.

use super::Fs;
use super::qemu_locks::is_qemu_lock;
use crate::error::FsError;
use crate::file::OpenFile;
use crate::metadata::name_hints::Hint;
use crate::metadata::retained::{self, MIN_DISK_BYTES, MIN_IMAGE_BYTES};
use crate::metadata::{dir, inode};
use luna_format::Ino;
use luna_format::image::Temporary;
use luna_format::inode::{FLAG_RETAINED, Inode};
use luna_format::retained::{Ancestor, Cause, Note};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How often the path of a disk is checked, because it may have been renamed.
const LOCATE_INTERVAL: Duration = Duration::from_secs(30);
/// The same after a search of the directories has not found it.
const SEARCH_INTERVAL: Duration = Duration::from_mins(5);

/// An application has opened an existing file. One that appends is writing a log.
pub(crate) fn note_open(file: &OpenFile, stored: &Inode) {
    let min_bytes = if file.how.direct { MIN_DISK_BYTES } else { MIN_IMAGE_BYTES };
    file.is_disk.store(file.how.write && !file.how.append && stored.nlink > 0 && stored.size >= min_bytes, Ordering::Relaxed);
}

/// An application asks for a byte-range lock. QEMU deletes its own temporary overlays before it locks them.
pub(crate) fn note_lock(file: &OpenFile, start: u64, end: u64, pid: u32) {
    if is_qemu_lock(start, end) {
        file.qemu_pid.store(pid, Ordering::Relaxed);
        file.is_disk.fetch_or(!file.inode.opens.lock().orphan, Ordering::Relaxed);
    }
}

/// A disk without a name that a VM still uses. Hosts send this to each other, so it can get no further fields.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct DeletedDisk {
    /// Its inode number.
    pub ino: Ino,
    /// Distinguishes it from other files that have had this number.
    pub generation: u64,
    /// The volume keeps it for a while after its last close.
    pub is_retained: bool,
    encoded_note: Vec<u8>,
}

impl DeletedDisk {
    /// Where it was.
    pub fn note(&self) -> Option<Note> {
        Note::decode(&self.encoded_note)
    }
}

#[derive(Clone, Debug, Default)]
struct Watched {
    generation: u64,
    entry: Option<Hint>,
    ancestors: Option<Vec<Ancestor>>,
    locate_at: Duration,
    /// See [`Fs::open_lock_contests`].
    contests: u64,
    deletion: Option<Deletion>,
}

#[derive(Clone, Debug)]
struct Deletion {
    disk: DeletedDisk,
    noticed_at: Duration,
}

/// The disks of this host's VMs.
#[derive(Debug, Default)]
pub struct OpenDisks {
    /// Never locked while a cluster lock is awaited.
    watched: Mutex<BTreeMap<Ino, Watched>>,
}

impl OpenDisks {
    /// The disks that have been without a name for `min_age`. Only one thread calls this, and it may wait for other hosts.
    /// Without `follow_renames`, it asks for the lock of a disk only if something suggests a deletion.
    pub fn poll(&self, fs: &Arc<Fs>, min_age: Duration, follow_renames: bool) -> Vec<DeletedDisk> {
        let mut watched = self.still_open(fs);
        let mut misplaced = BTreeSet::new();
        for (&ino, disk) in &mut watched {
            let is_path_old = |disk: &Watched| follow_renames && disk.locate_at <= fs.volume.monotonic();
            if (is_path_old(disk) || disk.may_be_deleted(fs, ino)) && disk.has_name(fs, ino) && is_path_old(disk) && !disk.locate(fs, ino) {
                misplaced.insert(ino);
            }
        }
        if !misplaced.is_empty() {
            // The search leaves a hint for each file that it finds.
            fs.find_paths(&misplaced);
            for (&ino, disk) in watched.iter_mut().filter(|(ino, _)| misplaced.contains(ino)) {
                disk.locate(fs, ino);
            }
        }
        self.watched.lock().clone_from(&watched);
        let deletions = watched.into_values().filter_map(|disk| disk.deletion);
        deletions.filter(|deletion| deletion.noticed_at + min_age <= fs.volume.monotonic()).map(|deletion| deletion.disk).collect()
    }

    /// The disks that have no name at this moment. May wait for other hosts.
    pub fn deleted_now(&self, fs: &Arc<Fs>) -> Vec<DeletedDisk> {
        let mut watched = self.still_open(fs);
        watched.retain(|ino, disk| !disk.has_name(fs, *ino));
        watched.into_values().filter_map(|disk| Some(disk.deletion?.disk)).collect()
    }

    /// What is known about each disk that is open now.
    fn still_open(&self, fs: &Fs) -> BTreeMap<Ino, Watched> {
        let open = fs.files.filter_map(|file| {
            let generation = file.inode.generation.load(Ordering::Acquire);
            let is_disk = file.is_disk.load(Ordering::Relaxed);
            is_disk.then(|| (file.ino(), Watched { generation, entry: file.name.lock().clone(), ..Watched::default() }))
        });
        let before = self.watched.lock();
        let mut watched = BTreeMap::new();
        for (ino, new) in open {
            watched.entry(ino).or_insert_with(|| before.get(&ino).filter(|old| old.generation == new.generation).cloned().unwrap_or(new));
        }
        watched
    }
}

impl Watched {
    fn may_be_deleted(&self, fs: &Fs, ino: Ino) -> bool {
        let is_contested = || self.contests != fs.open_lock_contests(ino);
        self.deletion.is_some() || fs.attributes_if_cached(ino).map_or_else(is_contested, |attr| attr.nlink == 0)
    }

    /// [`Self::check_links`], but `false` if the inode cannot be read.
    fn has_name(&mut self, fs: &Arc<Fs>, ino: Ino) -> bool {
        let outcome = self.check_links(fs, ino);
        outcome.inspect_err(|error| tracing::debug!(ino, %error, "cannot check whether an open image was deleted")).unwrap_or(false)
    }

    /// Reads the inode, and returns whether it has a name.
    fn check_links(&mut self, fs: &Arc<Fs>, ino: Ino) -> Result<bool, FsError> {
        self.contests = fs.open_lock_contests(ino);
        let stored = fs.run_reading([ino], |tx| inode::get(tx, ino))?;
        let is_temporary = self.entry.as_ref().is_some_and(|entry| Temporary::of(&entry.name).is_some());
        if is_temporary || stored.generation != self.generation || !retained::is_restorable(&stored) {
            if self.deletion.take().is_some() {
                self.locate_at = Duration::ZERO;
                fs.review_open_file(ino)?;
            }
        } else if self.deletion.is_none() {
            let recorded = fs.run_reading([ino], |tx| retained::read_note(tx, ino))?;
            let encoded_note = recorded.unwrap_or_else(|| self.recall(fs, stored.ctime_ns)).encode();
            let disk = DeletedDisk { ino, generation: self.generation, is_retained: stored.flags & FLAG_RETAINED != 0, encoded_note };
            self.deletion = Some(Deletion { disk, noticed_at: fs.volume.monotonic() });
        }
        Ok(stored.nlink > 0)
    }

    /// Remembers where the disk is. Returns `false` if no known directory entry leads to it.
    fn locate(&mut self, fs: &Fs, ino: Ino) -> bool {
        let looked_up_as = fs.volume.meta.lock().name_hints.get(ino);
        let current = self.entry.clone().into_iter().chain(looked_up_as).find(|entry| fs.has_entry(entry.parent, &entry.name, ino));
        self.locate_at = fs.volume.monotonic() + if current.is_some() { LOCATE_INTERVAL } else { SEARCH_INTERVAL };
        let Some(entry) = current else { return false };
        self.ancestors = former_ancestors(fs, entry.parent);
        self.entry = Some(entry);
        true
    }

    fn recall(&self, fs: &Fs, time_ns: i64) -> Note {
        let name = self.entry.as_ref().map_or_default(|entry| entry.name.clone());
        let ancestors = self.ancestors.clone().or_else(|| former_ancestors(fs, self.entry.as_ref()?.parent));
        let is_taken = |entry: &Hint| matches!(fs.run_reading([entry.parent], |tx| dir::find(tx, entry.parent, &entry.name)), Ok(Some(_)));
        let cause = if self.entry.as_ref().is_some_and(is_taken) { Cause::Replaced } else { Cause::Deleted };
        Note { time_ns, cause, host: String::new(), name, ancestors }
    }
}

/// The directories down to `lowest`. Only the names of removed ones are known, so they will return accessible to root alone.
fn former_ancestors(fs: &Fs, mut lowest: Ino) -> Option<Vec<Ancestor>> {
    let mut removed = Vec::new();
    while removed.len() < retained::MAX_DEPTH {
        if let Ok(existing) = fs.run_reading([lowest], |tx| retained::ancestors(tx, lowest)) {
            return Some(existing.into_iter().chain(removed.into_iter().rev()).collect());
        }
        let hint = fs.volume.meta.lock().name_hints.get(lowest)?;
        removed.push(Ancestor { name: hint.name, mode: 0o700, uid: 0, gid: 0 });
        lowest = hint.parent;
    }
    None
}
