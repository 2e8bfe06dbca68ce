//! The data that applications have appended to one file or written into its holes, and that is not on the LUN yet. `appends.rs` has the rules.

use crate::error::FsError;
use crate::file::mirror::ring::BufferedEntry;
use crate::file::open::io_lock::IoLock;
use crate::volume::waiter;
use luna_dlm::Threads;
use luna_format::{BLOCK_BYTES, BLOCK_U64};
use luna_lun::{AlignedBuf, Turn};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// With this much data, the next chunk is written.
const CHUNK_BYTES: usize = 1 << 20;
/// With this much data, the replies wait until a chunk is written.
const MAX_BUFFER_BYTES: usize = 8 << 20;

/// Writes into holes are buffered from this one of an ascending series on. The random writes of a VM rarely get that far.
const MIN_ASCENDING_WRITES: u32 = 4;

/// Where a buffered write goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::file) enum Place {
    /// To the end of the file, because the handle has O_APPEND.
    End,
    /// To its offset, which is the end of the file or lies in the data that was appended before.
    Tail,
    /// To whole blocks inside the file that hold no data.
    Holes,
}

/// A reply that waits until a chunk is written, or until it is clear that none will be.
pub(in crate::file) type Delayed = Box<dyn FnOnce(Result<(), FsError>) + Send>;

/// Data of a file that is not on the LUN. Starts at a block boundary.
#[derive(Default)]
pub(in crate::file) struct Chunk {
    /// Offset of the buffer in the file. It does not apply to the bytes of `earlier`.
    pub(in crate::file) at: u64,
    /// If the application has skipped holes: the ranges of blocks that the buffer begins with, in ascending order.
    earlier: Vec<Range<u64>>,
    /// The bytes of those ranges.
    earlier_bytes: u64,
    pub(in crate::file) data: AlignedBuf,
    /// The bytes before this one are unknown: the file did not end at a block boundary.
    pub(in crate::file) from: usize,
    /// The bytes before this one are on the LUN.
    pub(in crate::file) clean: usize,
    pub(in crate::file) len: usize,
    /// The entries of the ring whose data is all on the LUN once this chunk is, oldest first.
    pub(in crate::file) entries: Vec<BufferedEntry>,
}

impl Chunk {
    fn new(end: u64, data: AlignedBuf) -> Self {
        let from = (end % BLOCK_U64) as usize;
        Self { at: end - from as u64, data, from, clean: from, len: from, ..Self::default() }
    }

    pub(in crate::file) fn end(&self) -> u64 {
        self.at + self.len as u64
    }

    /// The blocks of the file for which the buffer has data, in the order of that data.
    pub(in crate::file) fn block_ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.earlier.iter().cloned().chain([self.last_blocks()])
    }

    fn last_blocks(&self) -> Range<u64> {
        (self.at + self.earlier_bytes) / BLOCK_U64..self.end().div_ceil(BLOCK_U64)
    }

    /// The offset of the first byte that is not on the LUN.
    pub(in crate::file) fn dirty_from(&self) -> u64 {
        self.earlier.first().map_or(self.at + self.clean as u64, |blocks| blocks.start * BLOCK_U64)
    }

    /// Moves the end of a buffer of whole blocks forward to `pos`, without adding data.
    fn skip_to(&mut self, pos: u64) {
        debug_assert!((self.end() | pos).is_multiple_of(BLOCK_U64) && self.clean == 0, "only whole blocks can precede a gap");
        let blocks = self.last_blocks();
        if !blocks.is_empty() {
            self.earlier.push(blocks);
        }
        self.earlier_bytes = self.len as u64;
        self.at = pos - self.earlier_bytes;
    }

    /// Number of bytes to write.
    pub(in crate::file) fn dirty(&self) -> u64 {
        (self.len - self.clean) as u64
    }

    /// Copies `data` to offset `pos`, which is inside the buffer or at its end. Returns how many more bytes are to be written.
    fn put(&mut self, pos: u64, data: &[u8]) -> u64 {
        let from = (pos - self.at) as usize;
        let before = self.dirty();
        self.data.grow(from + data.len());
        self.data.bytes_mut()[from..from + data.len()].copy_from_slice(data);
        self.clean = self.clean.min(from);
        self.len = self.len.max(from + data.len());
        self.dirty() - before
    }

    /// Splits off the data to write next: all of it, or only whole blocks. `next` is the buffer for what follows. The last block, if it is
    /// not full, stays here too: the next chunk begins with it.
    fn split(&mut self, all: bool, next: &mut AlignedBuf) -> Option<Self> {
        let whole = self.len - self.len % BLOCK_BYTES;
        let len = if all { self.len } else { whole };
        if len <= self.clean {
            return None;
        }
        let rest = whole.max(self.from)..self.len;
        next.grow(BLOCK_BYTES);
        next.bytes_mut()[rest.start - whole..rest.end - whole].copy_from_slice(&self.data.bytes()[rest.clone()]);
        let clean = if all { self.len } else { self.clean.max(whole) } - whole;
        let complete_entries = self.entries.iter().take_while(|entry| entry.end() <= self.at + len as u64).count();
        let entries = self.entries.split_off(complete_entries);
        let left = Self {
            at: self.at + whole as u64,
            data: std::mem::take(next),
            from: rest.start - whole,
            clean,
            len: self.len - whole,
            entries,
            ..Self::default()
        };
        let mut chunk = std::mem::replace(self, left);
        chunk.len = len;
        Some(chunk)
    }
}

#[derive(Default)]
pub(in crate::file) struct State {
    /// `None`: the buffer is closed.
    pub(in crate::file) open: Option<Chunk>,
    /// The open buffer is for [`Place::Holes`].
    is_filling: bool,
    /// Where the last write into holes has ended.
    ascent_end: u64,
    /// How many of those writes have ascended in a row.
    ascending_writes: u32,
    /// A worker thread writes full chunks.
    is_writing: bool,
    /// Replies that wait until a chunk is written.
    pub(in crate::file) replies: Vec<Delayed>,
}

/// What the thread that writes the buffer needs.
#[derive(Default)]
pub(in crate::file) struct Writer {
    /// Not completely written yet.
    pub(in crate::file) chunk: Option<Chunk>,
    /// The memory of the last chunk.
    pub(in crate::file) spare: AlignedBuf,
}

/// The append buffer of one file.
#[derive(Default)]
pub(crate) struct AppendBuffer {
    pub(in crate::file) state: Mutex<State>,
    pub(in crate::file) writer: Turn<Writer>,
    /// End of the buffered data; 0: the buffer is closed.
    end: AtomicU64,
    /// The number of threads that need the I/O lock. Nothing is buffered until they have it, or a continuous writer could starve them.
    suspensions: AtomicU32,
}

/// Suspends buffering until it is dropped.
pub(in crate::file) struct Suspension<'a>(&'a AppendBuffer);

impl Drop for Suspension<'_> {
    fn drop(&mut self) {
        self.0.suspensions.fetch_sub(1, Ordering::AcqRel);
    }
}

impl AppendBuffer {
    /// With `threads`, callers wait through it instead of blocking their thread.
    pub(crate) fn with_runtime(threads: Option<Arc<dyn Threads>>) -> Self {
        let waiter = waiter(threads);
        Self { writer: Turn::new(Writer::default(), waiter), ..Self::default() }
    }

    /// End of the buffered data; 0: the buffer is closed. The file is at least this long.
    pub(crate) fn end(&self) -> u64 {
        self.end.load(Ordering::Acquire)
    }

    pub(in crate::file) fn suspend(&self) -> Suspension<'_> {
        self.suspensions.fetch_add(1, Ordering::AcqRel);
        // A concurrent `put` may have checked the counter already, so wait for it to finish.
        drop(self.state.lock());
        Suspension(self)
    }

    /// Counts a write of `range` into holes. Returns whether it continues a series that is worth buffering.
    pub(in crate::file) fn note_filling(&self, range: Range<u64>) -> bool {
        let mut s = self.state.lock();
        s.ascending_writes = if range.start >= s.ascent_end { s.ascending_writes.saturating_add(1) } else { 1 };
        s.ascent_end = range.end;
        s.ascending_writes >= MIN_ASCENDING_WRITES
    }

    /// Copies data to the buffer and opens it if necessary. `appended` counts the bytes to write. `size` returns the file size while the
    /// buffer is closed. Returns `None` if the data does not continue the buffer. The caller has shared access to `io_lock`. `record` adds the
    /// entries of the ring, before any thread can write the data.
    pub(in crate::file) fn put(
        &self,
        io_lock: &IoLock,
        appended: &AtomicU64,
        (pos, place): (u64, Place),
        data: &[u8],
        size: impl Fn() -> Option<u64>,
        record: impl FnOnce(&mut Vec<BufferedEntry>),
    ) -> Option<PutResult> {
        let mut s = self.state.lock();
        if self.suspensions.load(Ordering::Acquire) > 0 {
            return None;
        }
        if s.open.is_none() {
            if !io_lock.begin_appends() {
                return None;
            }
            // Now no other thread changes the size.
            if !size().is_some_and(|size| if place == Place::Holes { pos + data.len() as u64 <= size } else { pos == size }) {
                io_lock.end_appends();
                return None;
            }
            s.open = Some(Chunk::new(pos, AlignedBuf::empty()));
            s.is_filling = place == Place::Holes;
        }
        let is_filling = s.is_filling;
        let open = s.open.as_mut()?;
        // The rest of a partial block is written as zeroes, which is right only at the end of the file. So the two kinds never mix.
        let continues = match place {
            Place::End => !is_filling && pos == open.end(),
            Place::Tail => !is_filling && (open.at + open.from as u64..=open.end()).contains(&pos),
            Place::Holes => is_filling && pos >= open.end(),
        };
        if !continues {
            return None;
        }
        if pos > open.end() {
            open.skip_to(pos);
        }
        // Count the bytes before another thread can write them and subtract them.
        appended.fetch_add(open.put(pos, data), Ordering::AcqRel);
        record(&mut open.entries);
        let len = open.len;
        self.end.store(open.end(), Ordering::Release);
        let starts = len >= CHUNK_BYTES && !std::mem::replace(&mut s.is_writing, true);
        Some(PutResult { starts, is_full: len >= MAX_BUFFER_BYTES, fills_last_block: false })
    }

    /// The data to write next: everything, or only whole blocks of a full chunk.
    pub(in crate::file) fn next_chunk(&self, all: bool, spare: &mut AlignedBuf) -> Option<Chunk> {
        let mut s = self.state.lock();
        let chunk = s.open.as_mut().filter(|open| all || open.len >= CHUNK_BYTES).and_then(|open| open.split(all, spare));
        s.is_writing &= all || chunk.is_some();
        chunk
    }

    /// Keeps a reply until the next chunk is written. Returns it if one was written in the meantime.
    pub(in crate::file) fn delay<R: FnOnce(Result<(), FsError>) + Send + 'static>(&self, reply: R) -> Option<R> {
        let mut s = self.state.lock();
        if s.open.as_ref().is_none_or(|open| open.len < MAX_BUFFER_BYTES) {
            return Some(reply);
        }
        s.replies.push(Box::new(reply));
        None
    }

    /// A chunk is on the LUN. Returns the replies that waited for it.
    pub(in crate::file) fn chunk_written(&self, chunk: &Chunk) -> Vec<Delayed> {
        let mut s = self.state.lock();
        if let Some(open) = s.open.as_mut().filter(|open| open.at == chunk.at && open.from > 0) {
            // The beginning of this block was read from the LUN.
            open.data.bytes_mut()[..open.from].copy_from_slice(&chunk.data.bytes()[..open.from]);
            open.from = 0;
        }
        std::mem::take(&mut s.replies)
    }

    /// Closes the buffer if everything is written.
    pub(in crate::file) fn close_if_clean(&self, io_lock: &IoLock) -> bool {
        // Keep the writer lock throughout. Otherwise another thread could start to write the remaining data, and the buffer would look
        // clean.
        let Some(mut writer) = self.writer.try_take().filter(|writer| writer.chunk.is_none()) else { return false };
        let mut s = self.state.lock();
        let is_clean = s.open.as_ref().is_none_or(|open| open.dirty() == 0);
        if is_clean {
            debug_assert!(s.open.iter().all(|open| open.entries.is_empty()), "these entries would stay in the ring forever");
            self.close(&mut s, io_lock);
            writer.spare = AlignedBuf::empty();
        }
        is_clean
    }

    /// Closes the buffer. Returns how much data was not written.
    pub(in crate::file) fn close(&self, s: &mut State, io_lock: &IoLock) -> u64 {
        let Some(open) = s.open.take() else { return 0 };
        self.end.store(0, Ordering::Release);
        // Whatever has needed the file had to wait for the buffer, and may well come again.
        s.ascending_writes = 0;
        io_lock.end_appends();
        open.dirty()
    }
}

/// Result of [`AppendBuffer::put`].
pub(in crate::file) struct PutResult {
    /// The caller must start the thread that writes full chunks.
    pub(in crate::file) starts: bool,
    /// The reply should wait.
    pub(in crate::file) is_full: bool,
    /// The data goes into a hole at the end of the file.
    pub(in crate::file) fills_last_block: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::Mirror;
    use crate::file::mirror::ring::Origin;

    /// The third write lies within the whole blocks, but a redo of the second without it would revert it.
    #[test]
    fn the_entries_that_stay_after_a_split_are_the_end_of_the_history() {
        let mirror = Mirror::open(&Mirror::create().expect("memory")).expect("mirror");
        let mut open = Chunk::new(0, AlignedBuf::empty());
        for (offset, len) in [(0, 3000), (3000, 2000), (3500, 100)] {
            let data = vec![1; len];
            open.put(offset, &data);
            let draft = mirror.ring.draft_buffered(offset, &data).expect("room");
            open.entries.extend(mirror.ring.publish_buffered(draft, Origin { ino: 7, generation: 1, time_ns: 1 }));
        }
        let mut ends_after_split =
            |all| Vec::from_iter(open.split(all, &mut AlignedBuf::empty()).expect("data").entries.iter().map(BufferedEntry::end));
        assert_eq!(ends_after_split(false), [3000]);
        assert_eq!(ends_after_split(true), [5000, 3600]);
    }
}
