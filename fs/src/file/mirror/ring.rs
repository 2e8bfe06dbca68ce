//! The acknowledged changes that a crash could undo, because the journal does not have their file's last change yet.
//!
//! Each entry names the journal batch of that change, and counts only while the batch is above [`Ring::trimmed`]. So one store drops all
//! durable entries, and the writes that are left of a file are always the end of its history. A buffered append has no batch until its data has
//! been written, so it counts until then.

use super::attributes::AttributeChange;
use luna_format::Ino;
use luna_journal::Sequence;
use luna_sys::shared_memory::{Record, SharedMemory};
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// A longer write has several entries.
pub(super) const ENTRY_BYTES: usize = 4096;
/// Stands for data in the word that otherwise has the mode of fallocate(2).
const DATA: u64 = u64::MAX;
/// Stands for an [`AttributeChange`] in that word.
const ATTRIBUTES: u64 = u64::MAX - 1;
/// The batch of a [`BufferedEntry`], which is above every real one.
const BUFFERED: Sequence = Sequence::MAX - 1;
/// The value of [`Ring::trimmed`] while the entries of a previous daemon are dropped.
const CLEARING: Sequence = Sequence::MAX;

/// What a range was changed to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    Data(Vec<u8>),
    /// With the mode of fallocate(2).
    Zeroes(i32),
    /// Its range is empty.
    Attributes(Box<AttributeChange>),
}

/// An entry, as the next daemon reads it.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub(crate) ino: Ino,
    pub(crate) generation: u64,
    pub(crate) range: Range<u64>,
    pub(crate) content: Content,
    /// When it was made.
    pub(crate) time_ns: Option<i64>,
}

/// Which file was changed, and when.
#[derive(Clone, Copy)]
pub(crate) struct Origin {
    pub(crate) ino: Ino,
    pub(crate) generation: u64,
    pub(crate) time_ns: i64,
}

/// An entry whose data is still in the append buffer. It stays valid, even if it is dropped, until it is passed to [`Ring::assign_batch`].
pub(crate) struct BufferedEntry(Record);

impl BufferedEntry {
    /// The offset in the file after its last byte.
    pub(crate) fn end(&self) -> u64 {
        let [_, _, _, _, _, end, ..] = self.0.load();
        end
    }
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
    buffered_count: usize,
    last_position: u64,
}

impl Records {
    /// Makes the entries of a draft valid.
    fn store(&mut self, draft: &Draft, origin: Origin, batch: Sequence) {
        let len = draft.range.end - draft.range.start;
        debug_assert!(draft.mode != DATA || len <= (draft.records.len() * ENTRY_BYTES) as u64, "the entries must hold the whole write");
        for (record, start) in draft.records.iter().zip((draft.range.start..).step_by(ENTRY_BYTES)) {
            let end = if draft.mode == DATA { draft.range.end.min(start + ENTRY_BYTES as u64) } else { draft.range.end };
            self.last_position += 1;
            record.store([
                batch,
                self.last_position,
                origin.ino,
                origin.generation,
                start,
                end,
                draft.mode,
                origin.time_ns.cast_unsigned(),
            ]);
        }
    }

    fn free_up_to(&mut self, trimmed: Sequence) {
        let count = self.published.iter().take_while(|record| record.words()[0].load(SeqCst) <= trimmed).count();
        self.free.extend(self.published.drain(..count));
    }

    /// The batch of the newest entry of this file, or 0. To stay cheap, it looks only at the latest entries.
    fn newest_batch_of(&self, file: Ino) -> Sequence {
        let latest = self.published.iter().rev().take(64).map(Record::load);
        latest.filter_map(|[batch, _, ino, ..]| (ino == file).then_some(batch)).next().unwrap_or(0)
    }
}

pub(crate) struct Ring {
    header: Record,
    records: Mutex<Records>,
    /// No journal write frees buffered entries, so they leave half of the ring to the writes of VMs.
    max_buffered: usize,
}

impl Ring {
    pub(super) fn new(memory: &mut SharedMemory, count: usize) -> io::Result<Self> {
        let header = memory.take(0)?;
        let free = (0..count).map(|_| memory.take(ENTRY_BYTES as u32)).collect::<io::Result<_>>()?;
        let records = Records { free, published: VecDeque::with_capacity(count), buffered_count: 0, last_position: 0 };
        Ok(Self { header, records: Mutex::new(records), max_buffered: count / 2 })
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
        records.free_up_to(durable);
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

    /// Like [`Self::draft_write`], for [`Self::publish_buffered`].
    pub(crate) fn draft_buffered(&self, offset: u64, data: &[u8]) -> Option<Draft> {
        let has_room = self.records.lock().buffered_count + data.len().div_ceil(ENTRY_BYTES) <= self.max_buffered;
        has_room.then(|| self.draft_write(offset, data))?
    }

    pub(crate) fn cancel(&self, draft: Draft) {
        self.records.lock().free.extend(draft.records);
    }

    /// `last_change` is read under the mutex, so that a later entry of the file never has an earlier batch.
    pub(crate) fn publish(&self, draft: Draft, origin: Origin, last_change: &AtomicU64) {
        let mut records = self.records.lock();
        let batch = last_change.load(SeqCst);
        if batch <= self.trimmed() {
            return records.free.extend(draft.records);
        }
        debug_assert!(records.newest_batch_of(origin.ino) <= batch, "trimming would keep an older change of a file and drop this one");
        records.store(&draft, origin, batch);
        records.published.extend(draft.records);
    }

    /// Publishes a write that is in the append buffer.
    pub(crate) fn publish_buffered(&self, draft: Draft, origin: Origin) -> impl Iterator<Item = BufferedEntry> + use<> {
        let mut records = self.records.lock();
        records.store(&draft, origin, BUFFERED);
        records.buffered_count += draft.records.len();
        draft.records.into_iter().map(BufferedEntry)
    }

    /// Lets the oldest buffered entries of a file leave the ring with its last change. They must be in order, so that a crash in between
    /// leaves the end of the file's history.
    pub(crate) fn assign_batch(&self, entries: Vec<BufferedEntry>, last_change: &AtomicU64) {
        let mut records = self.records.lock();
        let batch = last_change.load(SeqCst);
        records.buffered_count -= entries.len();
        for BufferedEntry(record) in entries {
            record.words()[0].store(batch, SeqCst);
            records.published.push_back(record);
        }
        records.free_up_to(self.trimmed());
    }

    /// Publishes a change that a transaction in this batch has made. Returns `false` if the ring is full.
    pub(crate) fn publish_attributes(&self, change: &AttributeChange, origin: Origin, batch: Sequence) -> bool {
        let Some(encoded) = self.draft_write(0, &change.encode()) else { return false };
        let draft = Draft { range: 0..0, mode: ATTRIBUTES, ..encoded };
        let mut records = self.records.lock();
        records.store(&draft, origin, batch);
        records.published.extend(draft.records);
        records.free_up_to(self.trimmed());
        true
    }

    /// The entries that the previous daemon has left, oldest first.
    pub(crate) fn inherited(&self) -> Vec<Change> {
        let records = self.records.lock();
        debug_assert!(records.published.is_empty(), "this daemon has already reused entries of the previous one");
        let mut valid: Vec<_> = records.free.iter().filter(|record| record.load()[0] > self.trimmed()).collect();
        valid.sort_by_cached_key(|record| record.load()[1]);
        let decode = |record: &Record| {
            let [_, _, ino, generation, start, end, mode, time_ns] = record.load();
            let content = match mode {
                DATA => Content::Data(record.data()[..(end - start) as usize].to_vec()),
                ATTRIBUTES => Content::Attributes(Box::new(AttributeChange::decode(record.data()))),
                _ => Content::Zeroes(mode as i32),
            };
            Change { ino, generation, range: start..end, content, time_ns: (time_ns != 0).then_some(time_ns.cast_signed()) }
        };
        valid.into_iter().map(decode).collect()
    }

    /// The files with an inherited write that the journal of the previous daemon lacks.
    pub(crate) fn files_written_after(&self, journal_end: Sequence) -> BTreeSet<Ino> {
        let records = self.records.lock();
        let undone = records.free.iter().map(Record::load).filter(|[batch, ..]| *batch >= journal_end && *batch > self.trimmed());
        undone.filter_map(|[_, _, ino, _, start, end, ..]| (start < end).then_some(ino)).collect()
    }

    /// Atomically drops those entries. The batches of another journal are numbered differently.
    pub(crate) fn clear_inherited(&self) {
        self.header.words()[0].store(CLEARING, SeqCst);
        let records = self.records.lock();
        records.free.iter().for_each(|record| record.words()[0].store(0, SeqCst));
        self.header.words()[0].store(0, SeqCst);
    }
}
