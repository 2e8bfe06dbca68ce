//! Memory that outlives this process, divided into records that each have one owner.
//!
//! Invariants:
//! - A file has one mapping at a time. The next process maps it only after the previous one was reaped.
//! - A process that is killed leaves everything that it has written before its last store to a word.

use rustix::fs::{FallocateFlags, MemfdFlags, SealFlags, fallocate, fcntl_add_seals, memfd_create};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of words with which a record begins.
pub const WORDS: usize = 8;
const WORD_BYTES: usize = WORDS * size_of::<u64>();

/// The size of a record that has this much data after its words.
pub const fn record_bytes(data_bytes: usize) -> usize {
    WORD_BYTES + data_bytes.next_multiple_of(WORD_BYTES)
}

/// Creates a file of zeroes. It has all its memory and cannot shrink, so no access to it can fail later.
///
/// # Errors
/// There is not enough memory.
pub fn create(name: &str, bytes: usize) -> io::Result<File> {
    let file = memfd_create(name, MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
    rustix::io::retry_on_intr(|| fallocate(&file, FallocateFlags::empty(), 0, bytes as u64))?;
    fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW)?;
    Ok(file.into())
}

struct Mapping {
    start: *mut u8,
    bytes: usize,
}

// SAFETY: the memory is accessed only through records, which do not overlap.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: no record is left.
        let _ = unsafe { munmap(self.start.cast(), self.bytes) };
    }
}

/// The part of a mapping that has not been divided yet.
pub struct SharedMemory {
    mapping: Arc<Mapping>,
    taken_bytes: usize,
}

impl SharedMemory {
    /// Maps a file that [`create`] has made.
    ///
    /// # Errors
    /// Those of mmap(2).
    pub fn map(file: &File) -> io::Result<Self> {
        let bytes = file.metadata()?.len() as usize;
        let flags = MapFlags::SHARED | MapFlags::POPULATE;
        // SAFETY: the kernel chooses the address.
        let start = unsafe { mmap(std::ptr::null_mut(), bytes, ProtFlags::READ | ProtFlags::WRITE, flags, file, 0) }?.cast();
        Ok(Self { mapping: Arc::new(Mapping { start, bytes }), taken_bytes: 0 })
    }

    /// The next record.
    ///
    /// # Errors
    /// The file is too short.
    pub fn take(&mut self, data_bytes: u32) -> io::Result<Record> {
        let offset = self.taken_bytes;
        let end = offset + record_bytes(data_bytes as usize);
        if end > self.mapping.bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.taken_bytes = end;
        Ok(Record { mapping: Arc::clone(&self.mapping), offset, data_bytes: data_bytes as usize })
    }
}

/// [`WORDS`] atomic words, followed by data.
pub struct Record {
    mapping: Arc<Mapping>,
    offset: usize,
    data_bytes: usize,
}

impl Record {
    /// The words.
    #[inline]
    pub fn words(&self) -> &[AtomicU64; WORDS] {
        // SAFETY: they are within the mapping, aligned, and never accessed in another way.
        unsafe { &*self.mapping.start.add(self.offset).cast() }
    }

    /// The values of all words.
    pub fn load(&self) -> [u64; WORDS] {
        self.words().each_ref().map(|word| word.load(Ordering::Acquire))
    }

    /// Stores all words, the first one last, so that it can tell whether the record is valid.
    #[inline]
    pub fn store(&self, values: [u64; WORDS]) {
        self.words().iter().zip(values).rev().for_each(|(word, value)| word.store(value, Ordering::Release));
    }

    /// The data.
    pub fn data(&self) -> &[u8] {
        // SAFETY: it is within the mapping, and belongs to this record alone.
        unsafe { std::slice::from_raw_parts(self.mapping.start.add(self.offset + WORD_BYTES), self.data_bytes) }
    }

    /// The data, to change it.
    #[inline]
    pub fn data_mut(&mut self) -> &mut [u8] {
        // SAFETY: as above.
        unsafe { std::slice::from_raw_parts_mut(self.mapping.start.add(self.offset + WORD_BYTES), self.data_bytes) }
    }
}
