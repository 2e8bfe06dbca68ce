//! The acknowledged writes that a crash could undo, because the journal does not have their file's last change yet.
//!
//! Each entry names the journal batch of that change, and counts only while the batch is above [`Ring::trimmed`]. So one store drops all
//! durable entries, and those that are left of a file are always the end of its history.

use luna_format::Ino;
use luna_journal::Sequence;
use luna_sys::shared_memory::{Record, SharedMemory};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// A longer write has several entries.
pub(super) const ENTRY_BYTES: usize = 4096;
/// Stands for data in the word that otherwise has the mode of fallocate(2).
const DATA: u64 = u64::MAX;
/// The value of [`Ring::trimmed`] while the entries of a previous daemon are dropped.
const CLEARING: Sequence = Sequence::MAX;

/// What a range was changed to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    Data(Vec<u8>),
    /// With the mode of fallocate(2).
    Zeroes(i32),
}

/// An entry, as the next daemon reads it.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub(crate) ino: Ino,
    pub(crate) generation: u64,
    pub(crate) range: Range<u64>,
    pub(crate) content: Content,
}

/// The entries of a request that has not succeeded yet. Pass it to [`Ring::publish`] or [`Ring::cancel`].
pub(crate) struct Draft {
    records: Vec<Record>,
    range: Range<u64>,
    mode: u64,
}

struct Records {
    /// Reused last in, first out, so that few of them compete for the processor's cache.
    free: Vec<Record>,
    published: VecDeque<Record>,
    last_position: u64,
}

impl Records {
    /// The batch of the newest entry of this file, or 0. To stay cheap, it looks only at the latest entries.
    fn newest_batch_of(&self, file: Ino) -> Sequence {
        let latest = self.published.iter().rev().take(64).map(Record::load);
        latest.filter_map(|[batch, _, ino, ..]| (ino == file).then_some(batch)).next().unwrap_or(0)
    }
}

pub(crate) struct Ring {
    header: Record,
    records: Mutex<Records>,
}

impl Ring {
    pub(super) fn new(memory: &mut SharedMemory, count: usize) -> io::Result<Self> {
        let header = memory.take(0)?;
        let free = (0..count).map(|_| memory.take(ENTRY_BYTES as u32)).collect::<io::Result<_>>()?;
        Ok(Self { header, records: Mutex::new(Records { free, published: VecDeque::with_capacity(count), last_position: 0 }) })
    }

    /// A journal batch that is durable, and up to which there are no entries.
    pub(crate) fn trimmed(&self) -> Sequence {
        self.header.words()[0].load(SeqCst)
    }

    /// Whether a journal that ends before this batch has all the changes that the ring has dropped.
    pub(crate) fn is_continuation_of(&self, journal_end: Sequence) -> bool {
        matches!(self.trimmed(), 0 | CLEARING) || self.trimmed() < journal_end
    }

    pub(crate) fn trim(&self, durable: Sequence) {
        if durable <= self.trimmed() {
            return;
        }
        let mut records = self.records.lock();
        self.header.words()[0].fetch_max(durable, SeqCst);
        let Records { free, published, .. } = &mut *records;
        let count = published.iter().take_while(|record| record.words()[0].load(SeqCst) <= durable).count();
        free.extend(published.drain(..count));
    }

    fn reserve(&self, count: usize) -> Option<Vec<Record>> {
        let free = &mut self.records.lock().free;
        Some(free.drain(free.len().checked_sub(count)?..).collect())
    }

    /// `None` if the ring is full.
    pub(crate) fn draft_write(&self, offset: u64, data: &[u8]) -> Option<Draft> {
        let mut records = self.reserve(data.len().div_ceil(ENTRY_BYTES))?;
        for (record, part) in records.iter_mut().zip(data.chunks(ENTRY_BYTES)) {
            record.data_mut()[..part.len()].copy_from_slice(part);
        }
        Some(Draft { records, range: offset..offset + data.len() as u64, mode: DATA })
    }

    /// `None` if the ring is full.
    pub(crate) fn draft_zeroes(&self, range: Range<u64>, mode: i32) -> Option<Draft> {
        Some(Draft { records: self.reserve(1)?, range, mode: mode.cast_unsigned().into() })
    }

    pub(crate) fn cancel(&self, draft: Draft) {
        self.records.lock().free.extend(draft.records);
    }

    /// `last_change` is read under the mutex, so that a later entry of the file never has an earlier batch.
    pub(crate) fn publish(&self, draft: Draft, ino: Ino, generation: u64, last_change: &AtomicU64) {
        let len = draft.range.end - draft.range.start;
        debug_assert!(draft.mode != DATA || len <= (draft.records.len() * ENTRY_BYTES) as u64, "the entries must hold the whole write");
        let mut records = self.records.lock();
        let sequence = last_change.load(SeqCst);
        if sequence <= self.trimmed() {
            return records.free.extend(draft.records);
        }
        debug_assert!(records.newest_batch_of(ino) <= sequence, "trimming would keep an older change of inode {ino} and drop this one");
        for (record, start) in draft.records.into_iter().zip(draft.range.clone().step_by(ENTRY_BYTES)) {
            let end = if draft.mode == DATA { draft.range.end.min(start + ENTRY_BYTES as u64) } else { draft.range.end };
            records.last_position += 1;
            record.store([sequence, records.last_position, ino, generation, start, end, draft.mode, 0]);
            records.published.push_back(record);
        }
    }

    /// The entries that the previous daemon has left, oldest first.
    pub(crate) fn inherited(&self) -> Vec<Change> {
        let records = self.records.lock();
        debug_assert!(records.published.is_empty(), "this daemon has already reused entries of the previous one");
        let mut valid: Vec<_> = records.free.iter().filter(|record| record.load()[0] > self.trimmed()).collect();
        valid.sort_by_cached_key(|record| record.load()[1]);
        let decode = |record: &Record| {
            let [_, _, ino, generation, start, end, mode, _] = record.load();
            let data = || Content::Data(record.data()[..(end - start) as usize].to_vec());
            Change { ino, generation, range: start..end, content: if mode == DATA { data() } else { Content::Zeroes(mode as i32) } }
        };
        valid.into_iter().map(decode).collect()
    }

    /// Atomically drops those entries. The batches of another journal are numbered differently.
    pub(crate) fn clear_inherited(&self) {
        self.header.words()[0].store(CLEARING, SeqCst);
        self.records.lock().free.iter().for_each(|record| record.words()[0].store(0, SeqCst));
        self.header.words()[0].store(0, SeqCst);
    }
}
