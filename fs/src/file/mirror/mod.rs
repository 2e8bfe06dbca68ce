//! What a daemon with the mount option `resume` keeps in shared memory, so that another daemon can reclaim its open files
//! (`docs/internals/resume.md`).
//!
//! Invariants:
//! - The process may be killed between any two instructions, so every change takes effect through a single store.
//! - `luna restart` passes the memory to another release. A change of its layout needs a new [`magic`] number.

pub(crate) mod attributes;
mod magic;
pub(super) mod recording;
pub(crate) mod redo;
pub(crate) mod redo_plan;
pub(crate) mod ring;
pub(crate) mod table;

use luna_sys::shared_memory::{self, Record, SharedMemory, record_bytes};
use parking_lot::Mutex;
use ring::{ENTRY_BYTES, Ring};
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use table::Table;

/// The sizes of the parts of a mirror, which belong to its layout.
#[derive(Clone, Copy, Debug)]
pub struct Capacity {
    /// Each holds up to 4 KiB of data.
    pub ring_entries: usize,
    /// For handles, file locks and known inodes.
    pub table_entries: usize,
    /// The longest note.
    pub note_bytes: u32,
}

impl Capacity {
    const OF_MOUNT: Self = Self { ring_entries: 8192, table_entries: 1 << 16, note_bytes: 256 << 10 };
}

/// The words of the first record, after its [`Magic`].
#[derive(Clone, Copy)]
enum Word {
    WriterEpoch = 1,
    LastHandle,
    HasResumed,
    ValidNote,
}

/// The mirror of one mount.
pub struct Mirror {
    header: Record,
    notes: Mutex<[Record; 2]>,
    pub(crate) ring: Ring,
    pub(crate) table: Mutex<Table>,
}

impl std::fmt::Debug for Mirror {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mirror").finish_non_exhaustive()
    }
}

impl Mirror {
    /// Creates the memory of an empty mirror.
    ///
    /// # Errors
    /// There is not enough memory.
    pub fn create() -> io::Result<File> {
        Self::create_with(Capacity::OF_MOUNT)
    }

    /// Like [`Self::create`], for a simulation that must be able to fill the ring.
    ///
    /// # Errors
    /// There is not enough memory.
    pub fn create_with(capacity: Capacity) -> io::Result<File> {
        // The mirror, the ring and the table each begin with a header.
        let without_data = (3 + capacity.table_entries) * record_bytes(0);
        let with_data = 2 * record_bytes(capacity.note_bytes as usize) + capacity.ring_entries * record_bytes(ENTRY_BYTES);
        shared_memory::create("luna-mirror", without_data + with_data)
    }

    /// Maps the memory, with whatever the previous daemon has left in it.
    ///
    /// # Errors
    /// It has the layout of another release.
    pub fn open(file: &File) -> io::Result<Self> {
        Self::open_with(file, Capacity::OF_MOUNT)
    }

    /// Like [`Self::open`], for the memory of [`Self::create_with`].
    ///
    /// # Errors
    /// It has the layout of another release.
    pub fn open_with(file: &File, capacity: Capacity) -> io::Result<Self> {
        let mut memory = SharedMemory::map(file)?;
        let header = memory.take(0)?;
        magic::stamp(&header)?;
        let notes = Mutex::new([memory.take(capacity.note_bytes)?, memory.take(capacity.note_bytes)?]);
        let ring = Ring::new(&mut memory, capacity.ring_entries)?;
        Ok(Self { header, notes, ring, table: Mutex::new(Table::new(&mut memory, capacity.table_entries)?) })
    }

    fn word(&self, word: Word) -> &AtomicU64 {
        &self.header.words()[word as usize]
    }

    /// The newest epoch in which this host is known to have served its files. A rival that came later has stored a higher one.
    pub(crate) fn writer_epoch(&self) -> u32 {
        self.word(Word::WriterEpoch).load(SeqCst) as u32
    }

    pub(crate) fn follow_writer_epoch(&self, epoch: u32) {
        self.word(Word::WriterEpoch).fetch_max(epoch.into(), SeqCst);
    }

    /// Numbers are never reused, because the kernel still has those of failed handles, and may repeat a RELEASE.
    pub(crate) fn new_handle_number(&self) -> u64 {
        self.word(Word::LastHandle).fetch_add(1, SeqCst) + 1
    }

    /// Notes a handle that was opened before the mirror existed.
    pub(crate) fn reserve_handle_number(&self, number: u64) {
        self.word(Word::LastHandle).fetch_max(number, SeqCst);
    }

    /// Whether the kernel may have inodes that only an earlier daemon knew.
    pub(crate) fn has_resumed(&self) -> bool {
        self.word(Word::HasResumed).load(SeqCst) != 0
    }

    pub(crate) fn note_resumed(&self) {
        self.word(Word::HasResumed).store(1, SeqCst);
    }

    /// Whether a handle or a file lock has not fitted, so that nothing can be resumed.
    pub fn has_overflowed(&self) -> bool {
        self.table.lock().has_overflowed()
    }

    /// The number of inodes that the kernel knows, and that would be stale after a crash.
    pub fn unmirrored_inodes(&self) -> usize {
        self.table.lock().unmirrored_count()
    }

    /// Whether an application still has a handle of this file that was not resumed.
    pub fn has_failed_handle(&self, ino: luna_format::Ino) -> bool {
        self.table.lock().entries_of(ino).any(|entry| matches!(entry, table::Entry::FailedHandle { .. }))
    }

    /// Whether an application still relies on a file lock that was not resumed.
    pub fn has_lost_locks(&self) -> bool {
        !self.table.lock().lost_locks().is_empty()
    }

    /// The IDs of the processes that have lost a lock on this file. Some may have exited.
    pub fn failed_processes(&self, ino: luna_format::Ino) -> std::collections::BTreeSet<u32> {
        let process = |entry| if let table::Entry::FailedProcess { pid, .. } = entry { Some(pid) } else { None };
        self.table.lock().entries_of(ino).filter_map(process).collect()
    }

    /// What [`Self::set_note`] has stored.
    pub fn note(&self) -> Vec<u8> {
        let notes = self.notes.lock();
        let note = &notes[self.word(Word::ValidNote).load(SeqCst) as usize % 2];
        note.data().get(..note.load()[0] as usize).unwrap_or_default().to_vec()
    }

    /// Atomically replaces the part of the state that belongs to the caller. A note that is too long is stored as an empty one.
    pub fn set_note(&self, bytes: &[u8]) {
        let mut notes = self.notes.lock();
        let bytes = if bytes.len() <= notes[0].data().len() { bytes } else { &[] };
        let unused = (self.word(Word::ValidNote).load(SeqCst) + 1) % 2;
        let note = &mut notes[unused as usize];
        note.data_mut()[..bytes.len()].copy_from_slice(bytes);
        note.words()[0].store(bytes.len() as u64, SeqCst);
        self.word(Word::ValidNote).store(unused, SeqCst);
    }
}
