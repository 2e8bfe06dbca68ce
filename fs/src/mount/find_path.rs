//! What `luna status`, `luna disks` and the events say about a file: its path, its space, and whether only one host should write it.
//! Inodes do not know their names, so a path comes from the name under which the file was opened or last looked up. If that is no longer
//! valid, a limited search of the directories follows.

use super::Fs;
use super::MIN_IMAGE_BYTES;
use crate::error::{FsError, Step};
use crate::metadata::transaction::{LockModes, Tx};
use crate::metadata::{dir, lock_names, xattr};
use crate::op::{self, Attr, DirEntry};
use crate::volume::{Needs, RunResult, Wait};
use luna_format::Ino;
use luna_format::attribute;
use luna_format::inode::S_IFDIR;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The most directory entries that a search examines.
const MAX_ENTRIES: usize = 100_000;
/// No path is deeper than this, unless damaged directories form a cycle.
const MAX_DEPTH: usize = 2048;
/// Entries read per transaction.
pub(super) const ENTRIES_PER_PAGE: usize = 256;
const SHARED: &[u8] = attribute::SHARED.as_bytes();

impl Fs {
    /// Whether only one host at a time should write this file: it is an image, and not marked as shared.
    pub fn is_exclusive_image(&self, ino: Ino) -> bool {
        self.attributes(ino).is_some_and(|a| a.size >= MIN_IMAGE_BYTES)
            && self.run_reading([ino], |tx| xattr::get(tx, ino, SHARED)).is_err()
    }

    /// The attributes of a file; `None` if it does not exist. May wait for other hosts.
    pub fn attributes(&self, ino: Ino) -> Option<Attr> {
        self.run_reading([ino], |tx| op::getattr(tx, ino)).ok()
    }

    /// Like [`Self::attributes`], but `None` if this host does not have the file's lock. Does not request it.
    pub fn attributes_if_cached(&self, ino: Ino) -> Option<Attr> {
        self.read_if_cached(ino, |tx| op::getattr(tx, ino))?.ok()
    }

    /// Like [`Self::is_exclusive_image`], but `None` if this host does not have the file's lock.
    pub fn is_exclusive_image_if_cached(&self, ino: Ino) -> Option<bool> {
        let is_image = self.attributes_if_cached(ino)?.size >= MIN_IMAGE_BYTES;
        Some(is_image && self.read_if_cached(ino, |tx| xattr::get(tx, ino, SHARED))?.is_err())
    }

    /// Runs an operation that only reads this file, with a lock that this host has.
    fn read_if_cached<T>(&self, ino: Ino, body: impl FnMut(&mut Tx<'_>) -> Step<T>) -> Option<Result<T, FsError>> {
        let name = lock_names::inode(ino);
        let hold = self.volume.locks.try_read(&name)?;
        match self.volume.run_given(&LockModes::from([(name, hold.mode())]), &mut Needs::new(), Wait::ForLun, body) {
            Ok(RunResult::Done(found, _)) => Some(Ok(found)),
            Ok(RunResult::WouldWait) => None,
            Err(e) => Some(Err(e)),
        }
    }

    /// The paths of these files below the root of the volume, as far as they can be found. Reads directories from the LUN, and may wait for
    /// other hosts.
    pub fn find_paths(&self, wanted: &BTreeSet<Ino>) -> BTreeMap<Ino, String> {
        self.find_paths_within(wanted, MAX_ENTRIES)
    }

    pub(super) fn find_paths_within(&self, wanted: &BTreeSet<Ino>, max_entries: usize) -> BTreeMap<Ino, String> {
        let mut found = BTreeMap::new();
        let mut prefixes = BTreeMap::new();
        let mut former_parents = BTreeMap::new();
        let opened_as = self.files.names_of(wanted);
        for &ino in wanted {
            let looked_up_as = self.volume.meta.lock().name_hints.get(ino);
            for hint in opened_as.get(&ino).into_iter().chain(&looked_up_as) {
                let Some(prefix) = prefixes.entry(hint.parent).or_insert_with(|| self.prefix_of(hint.parent)) else { continue };
                if self.has_entry(hint.parent, &hint.name, ino) {
                    found.insert(ino, format!("{prefix}{}", String::from_utf8_lossy(&hint.name)));
                    break;
                }
                former_parents.insert(hint.parent, prefix.clone());
            }
        }
        // Most renames stay within a directory, so these come first.
        let root = self.volume.sb().root_ino;
        let mut directories: VecDeque<_> = former_parents.into_iter().chain([(root, String::new())]).collect();
        let mut visited = BTreeSet::new();
        let mut searched = 0;
        while found.len() < wanted.len()
            && let Some((dir, prefix)) = directories.pop_front()
        {
            if !visited.insert(dir) {
                continue;
            }
            for entry in self.entries(dir) {
                let path = format!("{prefix}{}", String::from_utf8_lossy(&entry.name));
                if u32::from(entry.kind) << 12 == S_IFDIR {
                    directories.push_back((entry.ino, format!("{path}/")));
                } else if wanted.contains(&entry.ino) {
                    self.volume.meta.lock().name_hints.insert(entry.ino, dir, &entry.name);
                    found.entry(entry.ino).or_insert(path);
                }
                searched += 1;
                if found.len() == wanted.len() || searched > max_entries {
                    return found;
                }
            }
        }
        found
    }

    /// The path of a directory with a slash at its end, or an empty string for the root.
    fn prefix_of(&self, mut dir: Ino) -> Option<String> {
        let mut prefix = String::new();
        for _ in 0..MAX_DEPTH {
            if dir == self.volume.sb().root_ino {
                return Some(prefix);
            }
            let parent = self.run_reading([dir], |tx| Ok(dir::directory(tx, dir)?.parent)).ok()?;
            let hint = self.volume.meta.lock().name_hints.get(dir);
            let name = match hint.filter(|hint| self.has_entry(parent, &hint.name, dir)) {
                Some(hint) => hint.name,
                None => self.entries(parent).take(MAX_ENTRIES).find(|entry| entry.ino == dir)?.name,
            };
            self.volume.meta.lock().name_hints.insert(dir, parent, &name);
            prefix = format!("{}/{prefix}", String::from_utf8_lossy(&name));
            dir = parent;
        }
        None
    }

    pub(super) fn has_entry(&self, dir: Ino, name: &[u8], ino: Ino) -> bool {
        self.run_reading([dir], |tx| dir::find(tx, dir, name)).is_ok_and(|target| target.is_some_and(|target| target.ino == ino))
    }

    /// The entries of a directory without `.` and `..`. They end early if the directory is removed meanwhile.
    fn entries(&self, dir: Ino) -> impl Iterator<Item = DirEntry> {
        let mut cookie = 0;
        let next_page = move || {
            let page = self.run_reading([dir], |tx| op::readdir(tx, dir, cookie, ENTRIES_PER_PAGE)).ok()?;
            cookie = page.last()?.cookie;
            Some(page)
        };
        std::iter::from_fn(next_page).flatten().filter(|entry| entry.name != b"." && entry.name != b"..")
    }
}
