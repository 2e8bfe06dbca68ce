//! Which files have data writes that may still be in the volatile cache of the LUN.
//!
//! A host flushes the LUN before it releases the lock of a file: the next host may read the data and call fsync, and does not know that
//! this data is not durable yet. Without this table each release, and each fsync, would also wait for a flush of what the guests of other
//! files have written.
//!
//! Invariant: a write is noted after its completion and before its lock can be released. Files may share an entry, and a write of an
//! unknown file counts for all: this causes needless flushes, never a missing one.

use luna_format::Ino;
use luna_journal::DataMark;
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of entries. With 50 busy files, one of a hundred others shares an entry with one of them.
const ENTRIES: usize = 4096;

pub(crate) struct UnflushedWrites {
    /// Mark of the newest write, by inode number.
    files: Box<[AtomicU64]>,
    /// Mark of the newest write of an unknown file.
    any: AtomicU64,
}

impl UnflushedWrites {
    pub(crate) fn new() -> Self {
        Self { files: (0..ENTRIES).map(|_| AtomicU64::new(0)).collect(), any: AtomicU64::new(0) }
    }

    fn entry(&self, ino: Ino) -> &AtomicU64 {
        &self.files[ino as usize % ENTRIES]
    }

    /// A data write of this file, or of an unknown one, was completed.
    pub(crate) fn note(&self, ino: Option<Ino>, mark: DataMark) {
        ino.map_or(&self.any, |ino| self.entry(ino)).fetch_max(mark, Ordering::AcqRel);
    }

    /// Mark of the newest write that this file may have.
    pub(crate) fn newest(&self, ino: Ino) -> DataMark {
        self.entry(ino).load(Ordering::Acquire).max(self.any.load(Ordering::Acquire))
    }

    /// See [`crate::volume::Volume::forget_unflushed_writes`].
    #[cfg(feature = "fault-injection")]
    pub(crate) fn clear(&self) {
        self.files.iter().chain([&self.any]).for_each(|mark| mark.store(0, Ordering::Release));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_counts_for_its_file_and_one_of_an_unknown_file_for_all() {
        let writes = UnflushedWrites::new();
        writes.note(Some(7), 5);
        writes.note(Some(7), 4);
        assert_eq!((writes.newest(7), writes.newest(8)), (5, 0));
        writes.note(None, 6);
        assert_eq!((writes.newest(7), writes.newest(8)), (6, 6));
    }
}
