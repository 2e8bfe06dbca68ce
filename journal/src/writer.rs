//! The writer of a journal. Transactions collect in an open batch in memory. Each batch is written as one record. The
//! first thread that needs a durable batch becomes the leader and writes it, the other threads wait (group commit).
//!
//! Invariants
//! * A record is written only between `tail` and `reach` in the header *on the LUN*. If necessary, the leader first
//!   writes a new header. So the writer never overwrites records that replay needs, and replay need not read the whole
//!   ring.
//! * `durable` only grows: batches become durable in the order of their sequence numbers.
//!
//! Locking: one mutex, never held during I/O. While `is_writing` is set, only the leader writes.

use crate::data::{DataFlushes, DataMark};
use crate::layout::{Encoded, Image, Region, blocks_for, encode};
use crate::{JournalError, Result};
use luna_format::journal::{JournalHeader, STATE_CLEAN, STATE_DIRTY};
use luna_format::{BLOCK_U64, Block, BlockNo, Incarnation, Slot, VolumeId};
use luna_lun::{Disk, Durability, Waiter};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use zerocopy::FromZeros;

/// Number of a batch. `append` returns it, `flush_to` waits for it. It increases with each batch, even across incarnations.
pub type Sequence = u64;

/// Distance in ring blocks that `reach` in the header is ahead of the newest record. The writer must write a header
/// this often: once in about a hundred records. Replay reads up to twice this distance for nothing.
pub(crate) fn reach_ahead(region: &Region) -> u64 {
    512.min(region.ring() / 8)
}

/// Maximum number of blocks in one write request. Nearly all records fit, and the buffer stays small.
const MAX_IO_BLOCKS: u64 = 1024;

/// Counters since the journal was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Number of appended transactions.
    pub transactions: u64,
    /// Number of written records (batches).
    pub records: u64,
    /// Number of written images.
    pub images: u64,
    /// Number of images that a later image of the same block in the same batch replaced.
    pub absorbed: u64,
    /// Number of flushes of file data before a record (rule R9).
    pub data_flushes: u64,
    /// Number of written headers.
    pub headers: u64,
    /// Ring blocks in use.
    pub used_blocks: u64,
    /// Size of the ring in blocks.
    pub ring_blocks: u64,
}

/// A record whose images are not all retired.
struct LiveRecord {
    sequence: Sequence,
    end: u64,
}

struct State {
    batch: BTreeMap<BlockNo, Arc<Block>>,
    /// The record of the open batch must wait until the data up to this mark is durable (rule R9).
    needs_data: DataMark,
    /// Callers wait until the data up to this mark is durable. The next record does that, too.
    wanted_data: DataMark,
    running: Sequence,
    durable: Sequence,
    retired: Sequence,
    head: u64,
    /// Position of the oldest record that is not retired.
    tail: u64,
    /// `tail` and `reach` in the header on the LUN.
    on_disk: Range<u64>,
    live: VecDeque<LiveRecord>,
    header_version: u64,
    is_writing: bool,
    closed: bool,
    poison: Option<String>,
    damage: u32,
    /// `damage` in the header on the LUN.
    stored_damage: u32,
    stats: Stats,
}

/// The journal of this host, open for writing.
pub struct Journal {
    disk: Arc<dyn Disk>,
    region: Region,
    incarnation: Incarnation,
    is_read_only: bool,
    data: DataFlushes,
    state: Mutex<State>,
    done: Condvar,
    /// In the simulator: replaces the condition variable.
    waiter: Option<Waiter>,
}

impl Journal {
    /// Writes the header of a new, clean journal. Any incarnation from 1 on may open it.
    pub fn format(disk: &dyn Disk, volume: VolumeId, region: (BlockNo, u64), slot: Slot) -> Result<()> {
        let region = Region::new(volume, slot, region);
        let mut h = JournalHeader::new_zeroed();
        h.incarnation = 1;
        h.tail_sequence = 1;
        h.state = STATE_CLEAN;
        write_header(disk, &region, &h, 1)
    }

    /// Replaces a journal whose header is damaged; all its records are lost. Only for offline repair, or for the new owner of a
    /// free slot. The ring is erased, so that no old block can be taken for a record. Incarnations from `incarnation` on may open
    /// the journal. `version` is the version of the new header.
    pub fn reset(
        disk: &dyn Disk,
        volume: VolumeId,
        region: (BlockNo, u64),
        slot: Slot,
        incarnation: Incarnation,
        version: u64,
    ) -> Result<()> {
        let region = Region::new(volume, slot, region);
        let lun = |source| JournalError::Lun { slot, what: "erasing the ring", source };
        disk.write_zeroes((region.start + 1) * BLOCK_U64, region.ring() * BLOCK_U64).map_err(lun)?;
        disk.flush().map_err(lun)?;
        let mut h = JournalHeader::new_zeroed();
        h.incarnation = incarnation;
        h.tail_sequence = 1;
        h.state = STATE_CLEAN;
        write_header(disk, &region, &h, version)
    }

    /// Opens a clean journal as `incarnation` and marks it dirty on the LUN. Positions and sequence numbers continue
    /// after the last ones. A dirty journal must be replayed first.
    pub fn open(disk: Arc<dyn Disk>, volume: VolumeId, region: (BlockNo, u64), slot: Slot, incarnation: Incarnation) -> Result<Self> {
        Self::open_if(disk, Region::new(volume, slot, region), incarnation, |header| header.state == STATE_CLEAN)
    }

    /// Like [`Self::open`], for the successor of a process that has written nothing since [`Self::empty_at`] returned `position`.
    pub fn take_over(
        disk: Arc<dyn Disk>,
        volume: VolumeId,
        region: (BlockNo, u64),
        slot: Slot,
        incarnation: Incarnation,
        position: u64,
    ) -> Result<Self> {
        let region = Region::new(volume, slot, region);
        let open = || Self::open_if(Arc::clone(&disk), region, incarnation, |header| header.tail == position);
        match open() {
            Err(JournalError::Lun { source: luna_lun::LunError::Io { op: "read", .. }, .. })
                if luna_lun::bad_blocks::read_block(&*disk, region.start).is_ok_and(|block| block.is_unreadable()) =>
            {
                tracing::warn!(slot, "the journal header is unreadable, and is written again; check the storage");
                // The ring has no record of this incarnation, so the sequence numbers can start again.
                let header =
                    JournalHeader { incarnation, state: STATE_CLEAN, tail: position, tail_sequence: 1, ..JournalHeader::new_zeroed() };
                write_header(&*disk, &region, &header, 1).and_then(|()| open())
            }
            opened => opened,
        }
    }

    /// The position of the next record, if the journal is empty both in memory and on the LUN.
    pub fn empty_at(&self) -> Option<u64> {
        let s = self.state.lock();
        let is_idle = !s.is_writing && s.batch.is_empty() && s.poison.is_none();
        (is_idle && s.on_disk.start == s.head).then_some(s.head)
    }

    fn open_if(disk: Arc<dyn Disk>, region: Region, incarnation: Incarnation, is_empty: impl Fn(&JournalHeader) -> bool) -> Result<Self> {
        let slot = region.slot;
        let mut b = Block::zeroed();
        let at = region.start * BLOCK_U64;
        disk.read_at(&mut b.0, at).map_err(|source| JournalError::Lun { slot, what: "reading the header", source })?;
        let (version, h) = region.open_header(&b)?;
        if !is_empty(&h) {
            return Err(JournalError::Dirty { slot, incarnation: h.incarnation });
        }
        if incarnation < h.incarnation {
            return Err(JournalError::NotOwner { slot, found: h.incarnation, ours: incarnation });
        }
        let reach = reach(&region, h.tail, h.tail);
        let new = JournalHeader { incarnation, state: STATE_DIRTY, reach, ..h };
        write_header(&*disk, &region, &new, version + 1)?;
        Ok(Self::with_header(disk, region, &new, version + 1))
    }

    /// A journal that refuses all transactions, and neither reads nor writes its region.
    pub fn read_only(disk: Arc<dyn Disk>, volume: VolumeId, region: (BlockNo, u64), slot: Slot) -> Self {
        let region = Region::new(volume, slot, region);
        let header = JournalHeader { tail_sequence: 1, ..JournalHeader::new_zeroed() };
        Self { is_read_only: true, ..Self::with_header(disk, region, &header, 0) }
    }

    /// Whether this journal was made by [`Self::read_only`].
    pub fn is_read_only(&self) -> bool {
        self.is_read_only
    }

    fn with_header(disk: Arc<dyn Disk>, region: Region, h: &JournalHeader, header_version: u64) -> Self {
        let state = State {
            batch: BTreeMap::new(),
            needs_data: 0,
            wanted_data: 0,
            running: h.tail_sequence,
            durable: h.tail_sequence - 1,
            retired: h.tail_sequence - 1,
            head: h.tail,
            tail: h.tail,
            on_disk: h.tail..h.reach,
            live: VecDeque::new(),
            header_version,
            is_writing: false,
            closed: false,
            poison: None,
            damage: h.damage,
            stored_damage: h.damage,
            stats: Stats { headers: 1, ring_blocks: region.ring(), ..Stats::default() },
        };
        Self {
            disk,
            region,
            incarnation: h.incarnation,
            is_read_only: false,
            data: DataFlushes::default(),
            state: Mutex::new(state),
            done: Condvar::new(),
            waiter: None,
        }
    }

    /// Makes waiting threads block through `waiter` (the simulator's).
    #[must_use]
    pub fn with_waiter(self, waiter: Waiter) -> Self {
        Self { data: self.data.with_waiter(Arc::clone(&waiter)), waiter: Some(waiter), ..self }
    }

    /// The slot.
    pub fn slot(&self) -> Slot {
        self.region.slot
    }

    /// Incarnation that opened the journal.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// Maximum number of images in one transaction.
    pub fn max_transaction(&self) -> u64 {
        self.region.images_in(self.region.ring())
    }

    /// Number of images that can be appended before something is retired.
    pub fn free_images(&self) -> u64 {
        self.count_free(&self.state.lock())
    }

    /// Adds a transaction to the open batch, in memory only. Returns the sequence number of the batch. A later image of
    /// the same block replaces the earlier one in the batch.
    ///
    /// The transaction may make file data reachable that was written before. So the record is written only after all
    /// data writes noted until now are durable (rule R9).
    pub fn append(&self, images: Vec<Image>) -> Result<Sequence> {
        self.append_after(images, self.data.completed())
    }

    /// Like [`Journal::append`], for a transaction that exposes no new file data. It does not make the record wait for a data flush.
    pub fn append_without_data(&self, images: Vec<Image>) -> Result<Sequence> {
        self.append_after(images, 0)
    }

    fn append_after(&self, images: Vec<Image>, data: DataMark) -> Result<Sequence> {
        self.check_images(&images)?;
        let mut s = self.state.lock();
        let fresh = images.iter().filter(|i| !s.batch.contains_key(&i.block)).count() as u64;
        self.check_space(&s, fresh)?;
        Ok(Self::add_to_batch(&mut s, images, data))
    }

    /// Call after each completed data write without FUA, and before the transaction that makes the data
    /// reachable (rule R9). Returns the mark after this write.
    pub fn note_data_write(&self) -> DataMark {
        self.data.note_write()
    }

    /// The mark after all data writes noted so far.
    pub fn data_mark(&self) -> DataMark {
        self.data.completed()
    }

    /// Test hook: treats all completed data writes as durable.
    #[cfg(feature = "fault-injection")]
    pub fn assume_data_durable(&self) {
        self.data.assume_flushed();
    }

    /// Test hook: breaks rule R9. The next record does not wait for the data that it refers to.
    #[cfg(feature = "fault-injection")]
    pub fn forget_needed_data(&self) {
        self.state.lock().needs_data = 0;
    }

    /// Returns when all data writes up to `mark` are durable. Concurrent callers, including those that write records, share
    /// one flush.
    ///
    /// # Errors
    /// The flush failed. Completed data writes may be lost, so the caller must withdraw from the volume.
    pub fn flush_data(&self, mark: DataMark) -> luna_lun::Result<()> {
        self.data.flush_to(&*self.disk, mark).map(drop)
    }

    /// Returns when all batches up to `seq` are durable. One caller writes for all.
    pub fn flush_to(&self, seq: Sequence) -> Result<()> {
        self.flush_with_data(seq, 0)
    }

    /// Like [`Journal::flush_to`], for a caller that will wait for the data up to `mark`, too. If a record must be
    /// written, one flush makes both durable. The caller must still call [`Journal::flush_data`].
    pub fn flush_with_data(&self, seq: Sequence, mark: DataMark) -> Result<()> {
        let mut s = self.state.lock();
        loop {
            let newest = if s.batch.is_empty() { s.running - 1 } else { s.running };
            // A closed journal is durable as a whole: late callers succeed, for example a lock release during unmount.
            if s.poison.is_none() && s.durable >= seq.min(newest) {
                return Ok(());
            }
            self.check_usable(&s)?;
            s.wanted_data = s.wanted_data.max(mark);
            if s.is_writing {
                self.wait_for_leader(&mut s);
                continue;
            }
            s = self.lead(s)?;
        }
    }

    /// Sequence number of the newest durable batch.
    pub fn durable(&self) -> Sequence {
        self.state.lock().durable
    }

    /// Sequence number of the open batch: the next `append` returns it.
    pub fn running(&self) -> Sequence {
        self.state.lock().running
    }

    /// Sequence number of the newest retired batch.
    pub fn retired(&self) -> Sequence {
        self.state.lock().retired
    }

    /// Frees the space of all records up to `seq`. Their images must be written back and flushed. Does no I/O: the
    /// header on the LUN is updated later, so a replay may still read these records.
    pub fn retire(&self, seq: Sequence) {
        let mut s = self.state.lock();
        let seq = seq.min(s.durable);
        if seq <= s.retired {
            return;
        }
        s.retired = seq;
        while let Some(l) = s.live.pop_front_if(|l| l.sequence <= seq) {
            s.tail = l.end;
        }
    }

    /// Writes the current tail to the header, as a later record would. After this, replay reads no retired record.
    pub fn persist_tail(&self) -> Result<()> {
        let s = self.wait_until_idle()?;
        if s.on_disk.start == s.tail {
            return Ok(());
        }
        self.write_tail(s, STATE_DIRTY).map(drop)
    }

    /// Writes the header again if it has become unreadable, and then returns its address.
    pub fn repair_header(&self) -> Result<Option<BlockNo>> {
        let lun = |source| JournalError::Lun { slot: self.region.slot, what: "reading the header", source };
        if self.is_read_only || !luna_lun::bad_blocks::read_block(&*self.disk, self.region.start).map_err(lun)?.is_unreadable() {
            return Ok(None);
        }
        self.write_tail(self.wait_until_idle()?, STATE_DIRTY).map(|_| Some(self.region.start))
    }

    /// Marks the journal clean on the LUN. All batches must be durable and retired. After this, all changing calls fail.
    pub fn close(&self) -> Result<()> {
        let mut s = self.wait_until_idle()?;
        if !s.batch.is_empty() || s.retired < s.durable {
            return Err(JournalError::NotRetired { slot: self.region.slot, durable: s.durable, retired: s.retired });
        }
        s.closed = true;
        self.write_tail(s, STATE_CLEAN).map(drop)
    }

    /// Sets the damage flag in memory, because this host found damaged metadata. [`Self::store_damage`] writes the flag to the LUN, and a
    /// repair clears it.
    pub fn note_damage(&self) {
        self.state.lock().damage = 1;
    }

    /// Writes a newly set damage flag to the header. Replay preserves the flag if this host fails later.
    pub fn store_damage(&self) -> Result<()> {
        let is_stored = |s: &State| s.stored_damage == s.damage;
        if self.is_read_only || is_stored(&self.state.lock()) {
            return Ok(());
        }
        let s = self.wait_until_idle()?;
        if is_stored(&s) { Ok(()) } else { self.write_tail(s, STATE_DIRTY).map(drop) }
    }

    /// Whether a host of this slot found damaged metadata since the last repair.
    pub fn has_met_damage(&self) -> bool {
        self.state.lock().damage != 0
    }

    /// Counters and ring usage.
    pub fn stats(&self) -> Stats {
        let s = self.state.lock();
        Stats { used_blocks: s.head - s.tail, ..s.stats }
    }

    /// Returns an error if the journal is withdrawn or closed.
    fn check_usable(&self, s: &State) -> Result<()> {
        let slot = self.region.slot;
        match &s.poison {
            Some(cause) => Err(JournalError::Withdrawn { slot, cause: cause.clone() }),
            None if s.closed => Err(JournalError::Withdrawn { slot, cause: "the journal was closed".to_owned() }),
            None => Ok(()),
        }
    }

    /// Waits until no leader is writing, then locks the state.
    fn wait_until_idle(&self) -> Result<MutexGuard<'_, State>> {
        let mut s = self.state.lock();
        while s.is_writing {
            self.wait_for_leader(&mut s);
        }
        self.check_usable(&s)?;
        Ok(s)
    }

    /// Waits until the current leader has finished. There may already be a new leader.
    fn wait_for_leader(&self, s: &mut MutexGuard<'_, State>) {
        luna_sys::lane::waits_for_disk();
        let Some(wait) = &self.waiter else { return self.done.wait(s) };
        let durable = s.durable;
        let ready = || {
            let s = self.state.lock();
            !s.is_writing || s.durable > durable
        };
        MutexGuard::unlocked(s, || wait(&ready));
    }

    /// Number of images that still fit.
    fn count_free(&self, s: &State) -> u64 {
        let claimed = s.batch.len() as u64;
        let room = self.region.ring() - (s.head - s.tail);
        self.region.images_in(room).saturating_sub(claimed)
    }

    /// Returns an error if `images` more images do not fit.
    fn check_space(&self, s: &State, images: u64) -> Result<()> {
        if self.is_read_only {
            return Err(JournalError::ReadOnly);
        }
        self.check_usable(s)?;
        let slot = self.region.slot;
        let limit = self.max_transaction();
        let free = self.count_free(s);
        if images > limit {
            return Err(JournalError::TooLarge { slot, wanted: images, limit });
        }
        if images > free {
            return Err(JournalError::Full { slot, wanted: images, free });
        }
        Ok(())
    }

    /// Checks that each image names its home address and this volume. Replay would reject the record otherwise.
    fn check_images(&self, images: &[Image]) -> Result<()> {
        let inside = self.region.start..self.region.start + self.region.len;
        for i in images {
            let h = i.bytes.header();
            if h.magic != luna_format::MAGIC || h.block != i.block || h.volume != self.region.volume || inside.contains(&i.block) {
                return Err(JournalError::BadImage { slot: self.region.slot, block: i.block });
            }
        }
        Ok(())
    }

    fn add_to_batch(s: &mut State, images: Vec<Image>, data: DataMark) -> Sequence {
        s.stats.transactions += 1;
        s.needs_data = s.needs_data.max(data);
        for i in images {
            if s.batch.insert(i.block, i.bytes).is_some() {
                s.stats.absorbed += 1;
            }
        }
        s.running
    }

    /// Writes the open batch as one record. Only the leader calls this.
    fn lead<'a>(&'a self, mut s: MutexGuard<'a, State>) -> Result<MutexGuard<'a, State>> {
        let images: Vec<Image> = std::mem::take(&mut s.batch).into_iter().map(|(block, bytes)| Image { block, bytes }).collect();
        let sequence = s.running;
        let position = s.head;
        let needs_data = s.needs_data;
        let end = position + blocks_for(images.len() as u64);
        assert!(end - s.tail <= self.region.ring(), "append admitted more than the ring holds");
        s.running += 1;
        s.head = end;
        s.live.push_back(LiveRecord { sequence, end });
        s.is_writing = true;
        if end > s.on_disk.end {
            s.is_writing = false;
            s = self.write_tail(s, STATE_DIRTY)?;
            s.is_writing = true;
        }
        let wanted_data = s.wanted_data;
        drop(s);
        let flushed = self.data.flush_to(&*self.disk, needs_data);
        let sent = matches!(flushed, Ok(true));
        let written = flushed.and_then(|_| self.write_record(sequence, position, &images, wanted_data));
        let mut s = self.state.lock();
        s.is_writing = false;
        self.finish_write(&mut s, written, "writing a record")?;
        s.durable = sequence;
        s.stats.records += 1;
        s.stats.images += images.len() as u64;
        s.stats.data_flushes += u64::from(sent);
        Ok(s)
    }

    /// Writes the blocks of a record in as few requests as possible, and makes them durable. The order does not matter:
    /// the record is valid only when all blocks are on the LUN. The last request also makes the data up to `wanted`
    /// durable.
    fn write_record(&self, sequence: Sequence, position: u64, images: &[Image], wanted: DataMark) -> luna_lun::Result<()> {
        let Encoded { parts } = encode(&self.region, self.incarnation, sequence, position, images);
        let mut bufs: Vec<&[u8]> = Vec::with_capacity(images.len() + parts.len());
        for (descriptor, images) in &parts {
            bufs.push(&descriptor.0);
            bufs.extend(images.iter().map(|i| &i.bytes.0[..]));
        }
        let mut at = position;
        let mut rest = &bufs[..];
        while !rest.is_empty() {
            let max_blocks = MAX_IO_BLOCKS.min(self.region.run_at(at)) as usize;
            let (now, later) = rest.split_at(max_blocks.min(rest.len()));
            let offset = self.region.block_at(at) * BLOCK_U64;
            if later.is_empty() && !self.data.is_durable(wanted) {
                self.data.count_flush(|| self.disk.write_and_flush(now, offset))?;
            } else {
                self.data.note_failure(self.disk.write_vectored_at(now, offset, Durability::Fua))?;
            }
            at += now.len() as u64;
            rest = later;
        }
        Ok(())
    }

    /// Writes a header with the current tail and with `state`. Sets `is_writing`, so no other thread writes meanwhile.
    fn write_tail<'a>(&'a self, mut s: MutexGuard<'a, State>, state: u32) -> Result<MutexGuard<'a, State>> {
        s.is_writing = true;
        s.header_version += 1;
        let version = s.header_version;
        let on_disk = s.tail..reach(&self.region, s.tail, s.head);
        let mut h = JournalHeader::new_zeroed();
        h.tail = on_disk.start;
        h.tail_sequence = s.retired + 1;
        h.state = state;
        h.damage = s.damage;
        // Early releases have copied this field from a clean journal without updating it.
        h.reach = if state == STATE_CLEAN { 0 } else { on_disk.end };
        // A clean journal has no owner. Store the lowest incarnation that may open it.
        h.incarnation = if state == STATE_CLEAN { self.incarnation + 1 } else { self.incarnation };
        drop(s);
        let b = self.region.header_block(&h, version);
        let written = self.data.note_failure(self.disk.write_at(&b.0, self.region.start * BLOCK_U64, Durability::Fua));
        let mut s = self.state.lock();
        s.is_writing = false;
        self.finish_write(&mut s, written, "writing the header")?;
        s.on_disk = on_disk;
        s.stored_damage = h.damage;
        s.stats.headers += 1;
        Ok(s)
    }

    /// Wakes the waiting threads. After an error, the journal stays withdrawn.
    fn finish_write(&self, s: &mut State, result: luna_lun::Result<()>, what: &'static str) -> Result<()> {
        self.done.notify_all();
        result.map_err(|source| {
            let slot = self.region.slot;
            tracing::error!(slot, what, error = %source, "journal withdrawn");
            s.poison.get_or_insert_with(|| format!("{what}: {source}"));
            JournalError::Lun { slot, what, source }
        })
    }
}

/// The value of `reach` for a header with this `tail`, when the newest record ends at `head`.
fn reach(region: &Region, tail: u64, head: u64) -> u64 {
    (head + reach_ahead(region)).min(tail + region.ring())
}

pub(crate) fn write_header(disk: &dyn Disk, region: &Region, h: &JournalHeader, version: u64) -> Result<()> {
    let b = region.header_block(h, version);
    disk.write_at(&b.0, region.start * BLOCK_U64, Durability::Fua).map_err(|source| JournalError::Lun {
        slot: region.slot,
        what: "writing the header",
        source,
    })
}
