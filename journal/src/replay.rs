//! Replay of the journal of a failed host. [`plan`] reads the log and writes nothing. [`Plan::replay`] finds the
//! permanently torn home blocks, and then writes the images to their home addresses. No other function writes images, so
//! no caller can change this order.
//!
//! Replay reads records from the tail in the header on. A record is valid if incarnation, sequence, position, part
//! numbers, the checksum of each image and the chain checksum match. The first invalid record is the end of the log. If
//! a *later* record of the same incarnation is valid, the log is damaged. Then `replay` returns an error unless the
//! caller accepts the loss ([`Plan::accept_gap`]).
//!
//! An unreadable block is skipped only if no change can be lost with it. Unlike a torn one, it may belong to an acknowledged record.
//!
//! Invariants
//! * Replay writes a home block only if it is permanently torn or has a smaller version than the image. So the result
//!   is the maximum of all versions, and replay can be repeated or restarted at any point.
//! * Replay flushes what it has read before it writes the first home block.
//!
//! **Permanently torn** means: the block does not pass its checks, and no host is writing it. The log also has old
//! images of blocks whose lock was released long ago. Another host may be writing such a block now. If the LUN writes
//! only sectors atomically, the block reads as torn at that moment, and an old image would destroy acknowledged
//! changes. So replay reads torn blocks again until they are valid, or until [`InFlightWrites::limit_ms`] has passed. It
//! overwrites no other torn block.
//!
//! Two journals must not be replayed at the same time: if both have an image of the same torn block, the older image
//! could be written last. The membership core ensures this. Proof: `docs/internals/recovery.md`; counterexamples:
//! `docs/internals/decisions.md`, 11.

use crate::layout::{Region, crc, extend_chain};
use crate::writer::{reach_ahead, write_header};
use crate::{JournalError, ReplayProof, Result, Sequence};
use luna_format::journal::{Descriptor, ENTRIES_AT, ImageEntry, JournalHeader, MAX_IMAGES, STATE_CLEAN, STATE_DIRTY};
use luna_format::{BLOCK_BYTES, BLOCK_U64, Block, BlockNo, Expect, HEADER_BYTES, Incarnation, Kind, Slot, VolumeId, open, peek};
use luna_lun::{Disk, Durability, bad_blocks};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;
use zerocopy::FromZeros;

/// Number of log blocks in one read request.
const WINDOW_BLOCKS: u64 = 256;
/// Maximum number of home blocks in one request.
const SPAN_BLOCKS: u64 = 64;
/// Read across gaps of up to this many blocks instead of sending two requests.
const GAP_BLOCKS: u64 = 8;
/// Interval for reading torn home blocks again.
const TORN_RETRY: Duration = Duration::from_millis(20);

/// Damage in the middle of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// Sequence number of the first invalid record.
    pub missing: u64,
    /// Ring position of that record.
    pub position: u64,
    /// Sequence number of a later, valid record.
    pub later: u64,
}

/// Images of a valid record, and the position after it.
type ValidRecord = (Vec<(BlockNo, Block)>, u64);

/// The content of a journal, and what replay would write.
pub struct Plan {
    region: Region,
    pub(crate) header: JournalHeader,
    version: u64,
    next_incarnation: Incarnation,
    /// Addresses that an image may have.
    homes: Range<BlockNo>,
    /// Newest image of each block.
    images: BTreeMap<BlockNo, Block>,
    records: u64,
    end: u64,
    gap: Option<Gap>,
    gap_accepted: bool,
    /// No other host uses the volume, so every torn block is permanently torn.
    is_exclusive: bool,
}

/// How long writes of other hosts can be in flight, and the clock to wait for them.
pub struct InFlightWrites<'a> {
    /// D: a write that was sent this many milliseconds ago has reached the disk, or never will.
    pub limit_ms: u64,
    /// Returns the time in milliseconds.
    pub now_ms: &'a dyn Fn() -> u64,
    /// Suspends the caller.
    pub sleep: &'a dyn Fn(Duration),
}

impl InFlightWrites<'_> {
    /// No other host is writing, so replay does not wait.
    pub const NONE: InFlightWrites<'static> = InFlightWrites { limit_ms: 0, now_ms: &|| 0, sleep: &|_| () };
}

/// Result of a replay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Number of valid records in the log.
    pub records: u64,
    /// Number of different blocks with an image.
    pub images: u64,
    /// Number of home blocks written.
    pub written: u64,
    /// Number of home blocks that already had this version or a newer one.
    pub current: u64,
    /// Number of written home blocks that were torn before.
    pub torn: u64,
    /// See [`Plan::end_sequence`].
    pub end_sequence: Sequence,
}

/// Fields of a journal header, for `status`, `dump` and `fsck`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeaderInfo {
    /// Nothing to replay.
    pub clean: bool,
    /// Dirty: incarnation that uses the journal. Clean: lowest incarnation that may open it.
    pub incarnation: Incarnation,
    /// Ring position of the oldest record.
    pub tail: u64,
    /// Sequence number of that record.
    pub tail_sequence: u64,
    /// A host of this slot found damaged metadata, and no repair has cleared this yet.
    pub damage: bool,
}

/// Reads the header of a journal.
pub fn inspect(disk: &dyn Disk, volume: VolumeId, region: (BlockNo, u64), slot: Slot) -> Result<HeaderInfo> {
    let region = Region::new(volume, slot, region);
    let (_, h) = read_header(disk, &region)?;
    Ok(HeaderInfo {
        clean: h.state == STATE_CLEAN,
        incarnation: h.incarnation,
        tail: h.tail,
        tail_sequence: h.tail_sequence,
        damage: h.damage != 0,
    })
}

/// Clears the damage flag after a repair. Changes only a clean journal.
pub fn clear_damage(disk: &dyn Disk, volume: VolumeId, region: (BlockNo, u64), slot: Slot) -> Result<()> {
    let region = Region::new(volume, slot, region);
    let (version, h) = read_header(disk, &region)?;
    if h.damage == 0 || h.state != STATE_CLEAN {
        Ok(())
    } else {
        write_header(disk, &region, &JournalHeader { damage: 0, ..h }, version + 1)
    }
}

/// Reads the journal of `slot` and computes what replay would write. Writes nothing. `homes` are the addresses that can
/// have journaled metadata. An image for another address is an error, even with valid checksums: replay would overwrite
/// other data there.
pub fn plan(
    disk: &dyn Disk,
    volume: VolumeId,
    region: (BlockNo, u64),
    homes: Range<BlockNo>,
    slot: Slot,
    proof: ReplayProof,
) -> Result<Plan> {
    let mut plan = Plan::from_header(disk, Region::new(volume, slot, region), homes, proof)?;
    if !plan.is_clean() {
        let mut log = Log::new(disk, plan.region, WINDOW_BLOCKS);
        plan.read_records(&mut log)?;
        plan.check_end(&mut log)?;
        plan.gap = plan.find_later_record(&mut log)?;
    }
    Ok(plan)
}

/// Reads [`Plan::end_sequence`], whether or not the journal has been replayed. Writes nothing, so its host need not be fenced.
pub fn end_sequence(disk: &dyn Disk, volume: VolumeId, region: (BlockNo, u64), homes: Range<BlockNo>, slot: Slot) -> Result<Sequence> {
    plan(disk, volume, region, homes, slot, ReplayProof::FirstMount).map(|plan| plan.end_sequence())
}

impl Plan {
    /// A plan that has read no record yet.
    pub(crate) fn from_header(disk: &dyn Disk, region: Region, homes: Range<BlockNo>, proof: ReplayProof) -> Result<Self> {
        let (version, header) = read_header(disk, &region)?;
        let dirty = header.state == STATE_DIRTY;
        if dirty && !proof.covers(region.slot, header.incarnation) {
            return Err(JournalError::Unproven { slot: region.slot, found: header.incarnation, proof: proof.describe() });
        }
        // The header of a clean journal already has the next incarnation.
        let last = if dirty { header.incarnation } else { header.incarnation.saturating_sub(1) };
        Ok(Self {
            region,
            header,
            version,
            next_incarnation: proof.next_incarnation(last),
            homes,
            images: BTreeMap::new(),
            records: 0,
            end: header.tail,
            gap: None,
            gap_accepted: false,
            is_exclusive: proof == ReplayProof::FirstMount,
        })
    }

    /// The first batch that the journal of a failed host lacks. Its replay does not change the result.
    pub fn end_sequence(&self) -> Sequence {
        // `mark_clean` has skipped one number.
        (self.header.tail_sequence + self.records).saturating_sub(u64::from(self.is_clean()))
    }

    /// Whether the last host closed the journal, so that there is nothing to replay.
    pub fn is_clean(&self) -> bool {
        self.header.state == STATE_CLEAN
    }

    /// Whether a host of this slot found damaged metadata, and no repair has cleared this yet.
    pub fn has_damage_flag(&self) -> bool {
        self.header.damage != 0
    }

    /// Dirty: incarnation that used the journal. Clean: lowest incarnation that may open it.
    pub fn incarnation(&self) -> Incarnation {
        self.header.incarnation
    }

    /// Number of valid records.
    pub fn records(&self) -> u64 {
        self.records
    }

    /// The newest image of each block. After replay, each home block has at least this version.
    pub fn images(&self) -> impl Iterator<Item = (BlockNo, &Block)> {
        self.images.iter().map(|(b, i)| (*b, i))
    }

    /// Damage in the middle of the log, if any.
    pub fn gap(&self) -> Option<Gap> {
        self.gap
    }

    /// Lets [`Self::replay`] continue although the records after the damage are lost. Only an operator may decide this.
    pub fn accept_gap(&mut self) {
        self.gap_accepted = true;
    }

    /// Removes the images of the blocks for which `unwanted` returns true, so that replay does not write these blocks.
    /// Returns the first one.
    pub fn drop_images(&mut self, unwanted: &dyn Fn(BlockNo) -> bool) -> Option<BlockNo> {
        let first = self.images.keys().copied().find(|block| unwanted(*block));
        self.images.retain(|block, _| !unwanted(*block));
        first
    }

    /// Writes the images, flushes, then marks the journal clean for the next incarnation. If a home block is torn, first
    /// waits for the `writes` of other hosts. May be repeated, even after an interruption.
    pub fn replay(&self, disk: &dyn Disk, writes: &InFlightWrites<'_>) -> Result<Report> {
        // Without other hosts, every torn block is permanently torn.
        let torn = if self.is_exclusive { BTreeSet::new() } else { self.find_permanently_torn(disk, writes)? };
        if !torn.is_empty() {
            tracing::warn!(slot = self.region.slot, torn = torn.len(), "home blocks are torn; replacing them from the journal");
        }
        self.apply(disk, &torn)
    }

    /// Returns the home blocks that are permanently torn. Reads torn blocks again until [`InFlightWrites::limit_ms`] has
    /// passed.
    fn find_permanently_torn(&self, disk: &dyn Disk, writes: &InFlightWrites<'_>) -> Result<BTreeSet<BlockNo>> {
        let until = (writes.now_ms)() + writes.limit_ms;
        let mut torn: Vec<BlockNo> = self.images.keys().copied().collect();
        loop {
            let mut still_torn = Vec::new();
            for span in spans(&torn, GAP_BLOCKS) {
                let versions = self.home_versions(disk, span)?;
                still_torn.extend(span.iter().zip(versions).filter(|(_, version)| version.is_none()).map(|(block, _)| *block));
            }
            torn = still_torn;
            if torn.is_empty() || writes.limit_ms == 0 {
                break;
            }
            (writes.sleep)(TORN_RETRY);
            if (writes.now_ms)() >= until {
                break;
            }
        }
        Ok(torn.into_iter().collect())
    }

    /// Versions of the home blocks in a span; `None` = torn. An all-zero block has version 0: metadata segments are
    /// zeroed before use. Only the failed host can have changed it, because a lock is released after its blocks are
    /// written back.
    fn home_versions(&self, disk: &dyn Disk, span: &[BlockNo]) -> Result<Vec<Option<u64>>> {
        let (Some(&first), Some(&last)) = (span.first(), span.last()) else { return Ok(Vec::new()) };
        let home = bad_blocks::read_blocks(disk, first, last - first + 1).map_err(self.lun_error("reading home blocks"))?;
        // Another host may have written a newer version than the image.
        if let Some(block) = span.iter().find(|block| home.get((**block - first) as usize).is_some_and(Block::is_unreadable)) {
            return Err(self.lun_error("reading home blocks")(bad_blocks::error_at(*block)));
        }
        let version = |block: &BlockNo| {
            let home = home.get((block - first) as usize)?;
            let empty = || home.is_zero().then_some(0);
            peek(home, &self.region.volume, *block).ok().map(|h| h.version).or_else(empty)
        };
        Ok(span.iter().map(version).collect())
    }

    fn lun_error(&self, what: &'static str) -> impl Fn(luna_lun::LunError) -> JournalError + use<> {
        let slot = self.region.slot;
        move |source| JournalError::Lun { slot, what, source }
    }

    /// Writes the images and marks the journal clean. Of the torn home blocks, overwrites only those in `permanently_torn`.
    fn apply(&self, disk: &dyn Disk, permanently_torn: &BTreeSet<BlockNo>) -> Result<Report> {
        if let Some(g) = self.gap
            && !self.gap_accepted
        {
            return Err(JournalError::Damaged { slot: self.region.slot, missing: g.missing, position: g.position, later: g.later });
        }
        let mut report =
            Report { records: self.records, images: self.images.len() as u64, end_sequence: self.end_sequence(), ..Report::default() };
        if !self.images.is_empty() {
            // The newest record may be only in the volatile cache of the target; make it durable before a part of it is
            // written to its home.
            disk.flush().map_err(self.lun_error("flushing the log"))?;
        }
        let blocks: Vec<BlockNo> = self.images.keys().copied().collect();
        for span in spans(&blocks, GAP_BLOCKS) {
            let versions = self.home_versions(disk, span)?;
            let mut outdated = Vec::new();
            for (&block, version) in span.iter().zip(versions) {
                if self.needs_write(block, version, permanently_torn, &mut report)? {
                    outdated.push(block);
                }
            }
            for run in spans(&outdated, 0) {
                self.write_home(disk, run)?;
            }
            report.written += outdated.len() as u64;
        }
        disk.flush().map_err(self.lun_error("flushing home blocks"))?;
        self.mark_clean(disk)?;
        Ok(report)
    }

    /// Whether the image must be written over the home block, which has version `home`.
    fn needs_write(&self, block: BlockNo, home: Option<u64>, permanently_torn: &BTreeSet<BlockNo>, report: &mut Report) -> Result<bool> {
        let image = self.images.get(&block).map_or(0, |image| image.header().version);
        match home {
            Some(version) if version >= image => {
                report.current += 1;
                return Ok(false);
            }
            Some(_) => {}
            None if self.is_exclusive || permanently_torn.contains(&block) => report.torn += 1,
            None => return Err(JournalError::MaybeInFlight { slot: self.region.slot, block }),
        }
        Ok(true)
    }

    /// Writes the images of adjacent blocks in one request.
    fn write_home(&self, disk: &dyn Disk, run: &[BlockNo]) -> Result<()> {
        let Some(&first) = run.first() else { return Ok(()) };
        let bytes: Vec<u8> = run.iter().filter_map(|b| self.images.get(b)).flat_map(|image| image.0).collect();
        disk.write_at(&bytes, first * BLOCK_U64, Durability::Plain).map_err(self.lun_error("writing home blocks"))
    }

    /// Writes the clean header. Only after the flush of the home blocks (rule R8).
    fn mark_clean(&self, disk: &dyn Disk) -> Result<()> {
        if self.is_clean() && self.header.incarnation >= self.next_incarnation {
            return Ok(());
        }
        let mut h = JournalHeader::new_zeroed();
        h.incarnation = self.next_incarnation;
        h.state = STATE_CLEAN;
        h.tail = self.end;
        h.damage = self.header.damage;
        // Skip one number: a torn record with it may be in the ring.
        h.tail_sequence = self.header.tail_sequence + self.records + u64::from(!self.is_clean());
        // Another recoverer may have finished while this one was stopped; then the log belongs to the next incarnation.
        let (version, now) = read_header(disk, &self.region)?;
        if version != self.version {
            if now.state == STATE_CLEAN && now.incarnation == self.next_incarnation {
                return Ok(());
            }
            return Err(JournalError::Overtaken { slot: self.region.slot, incarnation: now.incarnation });
        }
        write_header(disk, &self.region, &h, self.version + 1)
    }

    /// Reads valid records from the tail on, up to the end of the log.
    fn read_records(&mut self, log: &mut Log<'_>) -> Result<()> {
        let ring = self.region.ring();
        while let Some((images, end)) = self.record(log, self.header.tail_sequence + self.records, self.end)? {
            if end - self.header.tail > ring {
                break;
            }
            for (block, image) in images {
                self.images.insert(block, image);
            }
            self.records += 1;
            self.end = end;
        }
        Ok(())
    }

    /// Fails if the log seems to end only because a block of its last record is unreadable.
    fn check_end(&self, log: &mut Log<'_>) -> Result<()> {
        let unreadable = |at| Err(self.lun_error("reading the log")(bad_blocks::error_at(self.region.block_at(at))));
        let mut at = self.end;
        while let Some((descriptor, entries)) = self.descriptor(log, at)? {
            let next = at + 1 + entries.len() as u64;
            let is_last = descriptor.part.saturating_add(1) >= descriptor.parts;
            for position in at + 1..next + u64::from(!is_last) {
                if log.block(position)?.is_unreadable() {
                    return unreadable(position);
                }
            }
            if is_last {
                break;
            }
            at = next;
        }
        if log.block(self.end)?.is_unreadable() && self.may_have_new_images(log, self.end + 1)? { unreadable(self.end) } else { Ok(()) }
    }

    /// Whether the blocks from `start` on may be changes whose descriptor is lost. Those of earlier rounds of the ring were written back.
    fn may_have_new_images(&self, log: &mut Log<'_>, start: u64) -> Result<bool> {
        for at in start..=start + MAX_IMAGES as u64 {
            let image = log.block(at)?.clone();
            let address = image.header().block;
            if !self.homes.contains(&address) || peek(&image, &self.region.volume, address).is_err() {
                return Ok(image.is_unreadable() || self.descriptor(log, at)?.is_some());
            }
            if self.home_versions(log.disk, &[address])?.iter().any(|home| *home < Some(image.header().version)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads record `sequence` at `position`; `None` if it is not valid.
    pub(crate) fn record(&self, log: &mut Log<'_>, sequence: u64, position: u64) -> Result<Option<ValidRecord>> {
        let mut at = position;
        let mut part = 0u32;
        let mut chain = 0u32;
        let mut images = Vec::new();
        loop {
            let Some((d, entries)) = self.descriptor(log, at)? else { return Ok(None) };
            let parts = d.parts;
            if d.sequence != sequence || d.part != part || parts == 0 || u64::from(parts) > self.region.ring() {
                return Ok(None);
            }
            for (i, e) in entries.iter().enumerate() {
                let image = log.block(at + 1 + i as u64)?;
                let found = crc(image);
                if found != e.crc {
                    return Ok(None);
                }
                chain = extend_chain(chain, found);
                images.push((e.block, image.clone()));
            }
            if d.chain != chain {
                return Ok(None);
            }
            at += 1 + entries.len() as u64;
            part += 1;
            if part == parts {
                break;
            }
            if at - position > self.region.ring() {
                return Ok(None);
            }
        }
        for (block, image) in &images {
            // The checksums match, so this is what the host wrote; the image must still name its home address.
            if !self.homes.contains(block) || peek(image, &self.region.volume, *block).is_err() {
                return Err(JournalError::BadImage { slot: self.region.slot, block: *block });
            }
        }
        Ok(Some((images, at)))
    }

    /// The descriptor at ring position `at`; `None` if there is none of this incarnation.
    fn descriptor(&self, log: &mut Log<'_>, at: u64) -> Result<Option<(Descriptor, Vec<ImageEntry>)>> {
        let r = self.region;
        let b = log.block(at)?;
        let owner = Some(u64::from(r.slot));
        let expect = Expect { kind: Kind::JournalDescriptor, volume: r.volume, block: r.block_at(at), owner };
        if open(b, &expect).is_err() {
            return Ok(None);
        }
        let Some(d) = b.view::<Descriptor>(HEADER_BYTES).copied() else { return Ok(None) };
        let count = d.count as usize;
        if d.incarnation != self.header.incarnation || d.position != at || count == 0 || count > MAX_IMAGES {
            return Ok(None);
        }
        let entry = |i: usize| b.view::<ImageEntry>(ENTRIES_AT + i * size_of::<ImageEntry>()).copied();
        Ok((0..count).map(entry).collect::<Option<Vec<_>>>().map(|entries| (d, entries)))
    }

    /// Searches for a valid record after the end of the log: this means damage. Reads one step beyond `reach`, because
    /// a storage array may also have lost the newest header.
    fn find_later_record(&self, log: &mut Log<'_>) -> Result<Option<Gap>> {
        let missing = self.header.tail_sequence + self.records;
        let reach = (self.header.reach + reach_ahead(&self.region)).min(self.header.tail + self.region.ring());
        for at in self.end..reach {
            if let Some((d, _)) = self.descriptor(log, at)?
                && d.part == 0
                && d.sequence > missing
                && self.record(log, d.sequence, at)?.is_some()
            {
                return Ok(Some(Gap { missing, position: self.end, later: d.sequence }));
            }
        }
        Ok(None)
    }
}

/// Splits ascending addresses into spans of at most [`SPAN_BLOCKS`] blocks, with gaps of at most `gap` blocks. A full
/// log has thousands of images, and each request costs a round trip.
fn spans(blocks: &[BlockNo], gap: u64) -> impl Iterator<Item = &[BlockNo]> {
    let mut rest = blocks;
    std::iter::from_fn(move || {
        let first = *rest.first()?;
        let near = |pair: &[BlockNo]| pair[1] - pair[0] <= gap + 1 && pair[1] - first < SPAN_BLOCKS;
        let (span, remaining) = rest.split_at(1 + rest.windows(2).take_while(|pair| near(pair)).count());
        rest = remaining;
        Some(span)
    })
}

/// Reads ring blocks by position, up to [`WINDOW_BLOCKS`] at a time.
pub(crate) struct Log<'a> {
    disk: &'a dyn Disk,
    region: Region,
    start: u64,
    window: Vec<Block>,
    /// The size of the next request. It doubles each time.
    window_blocks: u64,
}

impl<'a> Log<'a> {
    pub(crate) fn new(disk: &'a dyn Disk, region: Region, window_blocks: u64) -> Self {
        Self { disk, region, start: 0, window: Vec::new(), window_blocks }
    }

    fn block(&mut self, position: u64) -> Result<&Block> {
        if position < self.start || position >= self.start + self.window.len() as u64 {
            let len = self.window_blocks.min(self.region.run_at(position));
            self.window_blocks = WINDOW_BLOCKS.min(2 * self.window_blocks);
            self.window.clear();
            let slot = self.region.slot;
            let window = bad_blocks::read_blocks(self.disk, self.region.block_at(position), len).map_err(|source| JournalError::Lun {
                slot,
                what: "reading the log",
                source,
            })?;
            self.start = position;
            self.window = window;
        }
        let i = usize::try_from(position - self.start).unwrap_or(usize::MAX);
        self.window.get(i).ok_or(JournalError::BadHeader { slot: self.region.slot, what: "ring position", found: position })
    }
}

/// Reads and checks the header.
pub(crate) fn read_header(disk: &dyn Disk, region: &Region) -> Result<(u64, JournalHeader)> {
    let mut b = Block::zeroed();
    debug_assert_eq!(b.0.len(), BLOCK_BYTES);
    disk.read_at(&mut b.0, region.start * BLOCK_U64).map_err(|source| JournalError::Lun {
        slot: region.slot,
        what: "reading the header",
        source,
    })?;
    region.open_header(&b)
}
