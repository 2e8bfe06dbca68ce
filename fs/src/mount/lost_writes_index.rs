//! The index that leads to the files with the mark [`LOST_WRITES`]. Its entries are attributes of the root directory, so only a few fit.
//!
//! For any further file, the index has the entry [`LOST_WRITES_OVERFLOW`]. Once the listed files have been dealt with, a search of all
//! directories refills the index.
//!
//! Invariants:
//! - Each marked file that has a name is listed, or else the overflow entry exists. Otherwise `luna status` would say OK.
//! - A file leaves the index only in a transaction that finds no mark.
//! - The overflow entry is removed only after a complete search, during which its value has not changed.

use super::Fs;
use super::find_path::ENTRIES_PER_PAGE;
use crate::error::{FsError, Step, Stop};
use crate::metadata::transaction::Tx;
use crate::metadata::xattr;
use crate::op;
use luna_format::Ino;
use luna_format::attribute::{LOST_WRITES, LOST_WRITES_INDEX, LOST_WRITES_OVERFLOW};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

/// These take half of the room that the root directory has for attributes.
const MAX_LISTED_FILES: usize = 50;

pub(super) struct Index {
    pub(super) files: Vec<Ino>,
    /// The value of the overflow entry, which changes with each file that does not fit.
    pub(super) overflow: Option<Vec<u8>>,
}

impl Index {
    fn read(tx: &mut Tx<'_>) -> Step<Self> {
        let root = tx.sb.root_ino;
        let inode_number = |name: &[u8]| str::from_utf8(name).ok()?.strip_prefix(LOST_WRITES_INDEX)?.parse().ok();
        let files = xattr::list(tx, root)?.split(|byte| *byte == 0).filter_map(inode_number).collect();
        Ok(Self { files, overflow: find_attribute(tx, root, LOST_WRITES_OVERFLOW)? })
    }

    pub(super) fn needs_refill(&self) -> bool {
        self.files.is_empty() && self.overflow.is_some()
    }
}

fn entry_of(ino: Ino) -> Vec<u8> {
    format!("{LOST_WRITES_INDEX}{ino}").into_bytes()
}

fn find_attribute(tx: &mut Tx<'_>, ino: Ino, name: &str) -> Step<Option<Vec<u8>>> {
    match xattr::get(tx, ino, name.as_bytes()) {
        Err(Stop::Error(FsError::NoAttribute)) => Ok(None),
        found => found.map(Some),
    }
}

pub(super) fn has_mark(tx: &mut Tx<'_>, ino: Ino) -> Step<bool> {
    Ok(find_attribute(tx, ino, LOST_WRITES)?.is_some())
}

/// Lists a marked file, or notes that it does not fit.
pub(super) fn add(tx: &mut Tx<'_>, ino: Ino) -> Step<()> {
    let root = tx.sb.root_ino;
    let index = Index::read(tx)?;
    if index.files.contains(&ino) {
        return Ok(());
    }
    if index.files.len() < MAX_LISTED_FILES {
        match xattr::set_unchecked(tx, root, &entry_of(ino), b"", 0) {
            Err(Stop::Error(FsError::NoSpace)) => {}
            listed => return listed,
        }
    }
    // Other attributes may have left no room for the overflow entry, which is as large as two others.
    if index.overflow.is_none() {
        for listed in index.files.iter().rev().take(2) {
            xattr::remove_unchecked(tx, root, &entry_of(*listed))?;
        }
    }
    let count = index.overflow.and_then(|value| value.try_into().ok()).map_or(0, u64::from_le_bytes);
    xattr::set_unchecked(tx, root, LOST_WRITES_OVERFLOW.as_bytes(), &count.wrapping_add(1).to_le_bytes(), 0)
}

/// Turns the error for a file or directory that was removed meanwhile into an empty result.
fn unless_removed<T: Default>(result: Result<T, FsError>) -> Result<T, FsError> {
    match result {
        Err(FsError::NotFound | FsError::Stale | FsError::NotDir) => Ok(T::default()),
        result => result,
    }
}

impl Fs {
    pub(super) fn read_index(&self) -> Result<Index, FsError> {
        self.run_reading([self.volume.sb().root_ino], Index::read)
    }

    /// Whether the file has a name and the mark.
    pub(super) fn is_marked(&self, ino: Ino) -> Result<bool, FsError> {
        Ok(self.generation_if_named(ino)?.is_some() && self.run_reading([ino], |tx| has_mark(tx, ino))?)
    }

    /// `None` if the file was deleted. Its block may have any other use by now.
    pub(super) fn generation_if_named(&self, ino: Ino) -> Result<Option<u64>, FsError> {
        match self.lookup_handle(ino) {
            Ok(attributes) => Ok(Some(attributes.generation)),
            Err(FsError::Stale) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Removes the obsolete entries, and refills the index if that is due. Returns the first error, but goes on with the other entries.
    pub(super) fn update_index(&self) -> Result<(), FsError> {
        let mut result = Ok(());
        for ino in self.read_index()?.files {
            result = result.and(self.remove_entry_if_obsolete(ino));
        }
        let index = self.read_index()?;
        if index.needs_refill() { self.refill(&index) } else { result }
    }

    fn remove_entry_if_obsolete(&self, ino: Ino) -> Result<(), FsError> {
        let has_name = self.generation_if_named(ino)?.is_some();
        self.run(|tx| if has_name && has_mark(tx, ino)? { Ok(()) } else { xattr::remove_if_present(tx, tx.sb.root_ino, &entry_of(ino)) })
    }

    fn refill(&self, before: &Index) -> Result<(), FsError> {
        let found = self.search_marked_files()?;
        self.run(|tx| {
            let is_complete = found.len() < MAX_LISTED_FILES && Index::read(tx)?.overflow == before.overflow;
            if is_complete {
                xattr::remove_if_present(tx, tx.sb.root_ino, LOST_WRITES_OVERFLOW.as_bytes())?;
            }
            for ino in &found {
                add(tx, *ino)?;
            }
            Ok(())
        })?;
        self.forget_attributes([self.volume.sb().root_ino]);
        Ok(())
    }

    /// Searches all directories, until it has found as many marked files as the index can list.
    fn search_marked_files(&self) -> Result<BTreeSet<Ino>, FsError> {
        let mut found = BTreeSet::new();
        let mut pages = vec![(self.volume.sb().root_ino, 0)];
        let mut seen_directories = BTreeSet::new();
        while let Some((dir, cookie)) = pages.pop() {
            let page = unless_removed(self.run_reading([dir], |tx| op::readdir(tx, dir, cookie, ENTRIES_PER_PAGE)))?;
            pages.extend(page.last().map(|last| (dir, last.cookie)));
            for entry in page.iter().filter(|entry| entry.name != b"." && entry.name != b"..") {
                if self.stopping.load(Ordering::Acquire) {
                    return Err(FsError::ended());
                }
                if op::is_dir(u32::from(entry.kind) << 12) {
                    pages.extend(seen_directories.insert(entry.ino).then_some((entry.ino, 0)));
                } else if self.is_marked(entry.ino)? && found.insert(entry.ino) && found.len() == MAX_LISTED_FILES {
                    return Ok(found);
                }
            }
        }
        Ok(found)
    }
}
