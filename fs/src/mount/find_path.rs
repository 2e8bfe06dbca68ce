//! What `luna status`, `luna disks` and the events say about a file: its path, its space, and whether only one host should write it.
//! Inodes do not know their names, so the paths come from a search of all directories.

use super::Fs;
use super::MIN_IMAGE_BYTES;
use crate::error::{FsError, Step};
use crate::metadata::transaction::{LockModes, Tx};
use crate::metadata::{lock_names, xattr};
use crate::op::{self, Attr, DirEntry};
use crate::volume::{Needs, RunResult, Wait};
use luna_format::Ino;
use luna_format::attribute;
use luna_format::inode::S_IFDIR;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Entries that are searched at most.
const MAX_ENTRIES: usize = 100_000;
/// Entries read per transaction.
const PAGE: usize = 256;
const SHARED: &[u8] = attribute::SHARED.as_bytes();

impl Fs {
    /// Whether only one host at a time should write this file: it is a disk, and not marked as shared.
    pub fn is_exclusive_disk(&self, ino: Ino) -> bool {
        self.attributes(ino).is_some_and(|a| a.size >= MIN_IMAGE_BYTES)
            && self.run_reading([ino], |tx| xattr::get(tx, ino, SHARED)).is_err()
    }

    /// The attributes of a file; `None` if it does not exist. May wait for other hosts.
    pub fn attributes(&self, ino: Ino) -> Option<Attr> {
        self.run_reading([ino], |tx| op::getattr(tx, ino)).ok()
    }

    /// Like [`Self::attributes`], but `None` if the lock of the file is not here now. Does not ask for it.
    pub fn attributes_here(&self, ino: Ino) -> Option<Attr> {
        self.read_here(ino, |tx| op::getattr(tx, ino))?.ok()
    }

    /// Like [`Self::is_exclusive_disk`], but `None` if the lock of the file is not here now.
    pub fn is_exclusive_disk_here(&self, ino: Ino) -> Option<bool> {
        let is_disk = self.attributes_here(ino)?.size >= MIN_IMAGE_BYTES;
        Some(is_disk && self.read_here(ino, |tx| xattr::get(tx, ino, SHARED))?.is_err())
    }

    /// Runs an operation that only reads this file, with a lock that this host has.
    fn read_here<T>(&self, ino: Ino, body: impl FnMut(&mut Tx<'_>) -> Step<T>) -> Option<Result<T, FsError>> {
        let name = lock_names::inode(ino);
        let hold = self.volume.locks.try_read(&name)?;
        match self.volume.run_given(&LockModes::from([(name, hold.mode())]), &mut Needs::new(), Wait::ForLun, body) {
            Ok(RunResult::Done(found, _)) => Some(Ok(found)),
            Ok(RunResult::WouldWait) => None,
            Err(e) => Some(Err(e)),
        }
    }

    /// The paths of these files below the root of the volume, as far as they have one and are among the first 100,000 files. Reads
    /// directories from the LUN, and may wait for other hosts.
    pub fn find_paths(&self, wanted: &BTreeSet<Ino>) -> BTreeMap<Ino, String> {
        let mut found = BTreeMap::new();
        let mut directories = VecDeque::from([(self.volume.sb().root_ino, String::new())]);
        let mut searched = 0;
        while let Some((dir, path)) = directories.pop_front() {
            let mut cookie = 0;
            // a directory that was removed meanwhile is skipped
            while let Ok(page) = self.run_reading([dir], |tx| op::readdir(tx, dir, cookie, PAGE)) {
                let Some(last) = page.last().map(|e: &DirEntry| e.cookie) else { break };
                for entry in page.iter().filter(|e| e.name != b"." && e.name != b"..") {
                    let below = format!("{path}{}", String::from_utf8_lossy(&entry.name));
                    if u32::from(entry.kind) << 12 == S_IFDIR {
                        directories.push_back((entry.ino, format!("{below}/")));
                    } else if wanted.contains(&entry.ino) {
                        found.insert(entry.ino, below);
                    }
                }
                searched += page.len();
                if found.len() == wanted.len() || searched > MAX_ENTRIES {
                    return found;
                }
                // entries with equal positions that did not fit into the page are skipped: they are few, and only a name is missing
                cookie = last;
            }
        }
        found
    }
}
