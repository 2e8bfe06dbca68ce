//! The LUN as bytes: its current content, what a power failure of the target may restore, and the writes in flight.
//!
//! | state of a write | visible to | what can still happen |
//! |---|---|---|
//! | in flight | no host | it reaches the disk, completely, torn or late, or is lost with its host; a fence waits for it |
//! | on the disk, plain | all hosts | after a power failure of the target it is there, lost or torn, independent of other writes |
//! | on the disk, forced or flushed | all hosts | nothing |
//!
//! Writes are torn at 512 bytes. This file checks four properties: no write of a fenced incarnation reaches the disk (I2); the version
//! of a metadata block never decreases; no version has two contents (I6); a journal drops an image only when the home block is durable
//! and at least as new.

use crate::check::HostId;
use fastrand::Rng;
use luna_format::block::is_zero;
use luna_format::journal::JournalHeader;
use luna_format::{BLOCK_BYTES, BLOCK_U64, Block, BlockNo, HEADER_BYTES, Incarnation, Kind, Slot, VolumeId, peek};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The medium, shared by the disks of all hosts.
pub(crate) type Shared = Arc<Mutex<Medium>>;

const SECTOR: usize = 512;
type Content = Option<Arc<Block>>;

/// Content of a write.
pub(crate) enum Payload {
    Bytes(Vec<u8>),
    /// This many bytes of zeroes, from a discard or a write of zeroes.
    Zeroes(u64),
    /// Bytes that may begin and end inside a block. The other sectors of these blocks do not change.
    Sectors(Vec<u8>),
}

/// A write that was submitted and has not reached the disk.
pub(crate) struct PendingWrite {
    /// Its sender. `None`: a host that has not joined.
    pub(crate) who: Option<HostId>,
    /// Number of the host, and of its process.
    pub(crate) from: (usize, u64),
    at: u64,
    load: Payload,
    forced: bool,
}

impl PendingWrite {
    fn is_data(&self) -> bool {
        matches!(&self.load, Payload::Bytes(bytes) if bytes.get(4..8) != Some(&luna_format::MAGIC.to_le_bytes()[..]))
    }
}

/// The content of the LUN, and its checks.
#[derive(Default)]
pub(crate) struct Medium {
    blocks: BTreeMap<BlockNo, Arc<Block>>,
    /// Contents that a power failure may restore, oldest first, each with the number of the write that replaced it. The first one is
    /// durable.
    risk: BTreeMap<BlockNo, Vec<(u64, Content)>>,
    /// Lowest incarnation that the target accepts.
    lowest: BTreeMap<Slot, Incarnation>,
    /// Newest incarnation with a FENCED record on the LUN.
    fenced: BTreeMap<Slot, Incarnation>,
    pending: BTreeMap<u64, PendingWrite>,
    next_write: u64,
    /// First block of the metadata, and the volume id. Versions are checked from this block on.
    watch: Option<(BlockNo, VolumeId)>,
    /// Chunks of the volume move, so the address of a block on the LUN is not its address on the volume. Its versions are not checked.
    pub(crate) has_map: bool,
    /// See [`Self::lose_copies`].
    pub(crate) loses_copies: bool,
    /// The number of the last write to each block. It tells an original from its copy.
    last_write: BTreeMap<BlockNo, u64>,
    /// The highest version that each home block ever had.
    highest: BTreeMap<BlockNo, u64>,
    /// First block of the journals, and length of each journal; 0: there are none.
    pub(crate) journals: (BlockNo, u64),
    /// Blocks of the Paxos registers.
    registers: std::ops::Range<BlockNo>,
    /// The first violation.
    pub(crate) wrong: Option<String>,
    /// Number of block writes.
    pub(crate) written: u64,
    /// Number of flushes.
    pub(crate) flushes: u64,
    /// Writes that reached the disk after the crash of their host.
    pub(crate) late: u64,
}

impl Medium {
    /// A medium with this content, all of it durable.
    pub(crate) fn of(blocks: BTreeMap<BlockNo, Arc<Block>>, watch: (BlockNo, VolumeId), registers: std::ops::Range<BlockNo>) -> Self {
        Self { blocks, watch: Some(watch), registers, ..Self::default() }
    }

    pub(crate) fn into_blocks(self) -> BTreeMap<BlockNo, Arc<Block>> {
        self.blocks
    }

    /// A copy of the content.
    pub(crate) fn content(&self) -> BTreeMap<BlockNo, Arc<Block>> {
        self.blocks.clone()
    }

    pub(crate) fn block(&self, b: BlockNo) -> Block {
        self.blocks.get(&b).map_or_else(Block::zeroed, |x| Block::clone(x))
    }

    pub(crate) fn read(&self, buf: &mut [u8], offset: u64) {
        if !offset.is_multiple_of(BLOCK_U64) {
            return buf.copy_from_slice(&self.read_sectors(offset, buf.len()));
        }
        for (n, part) in buf.chunks_mut(BLOCK_BYTES).enumerate() {
            match self.blocks.get(&(offset / BLOCK_U64 + n as u64)) {
                Some(b) => part.copy_from_slice(&b.0[..part.len()]),
                None => part.fill(0),
            }
        }
    }

    /// Whether the target rejects this host, after a fence at the target.
    pub(crate) fn rejects(&self, who: Option<HostId>) -> bool {
        who.is_some_and(|(s, i)| self.lowest.get(&s).is_some_and(|l| i < *l))
    }

    /// A write reaches the disk. `false`: it was rejected.
    pub(crate) fn write(&mut self, who: Option<HostId>, offset: u64, bytes: &[u8], forced: bool) -> bool {
        if self.rejects(who) {
            return false;
        }
        self.check_writer(who, offset);
        for (n, part) in bytes.chunks(BLOCK_BYTES).enumerate() {
            let mut b = Block::zeroed();
            b.0[..part.len()].copy_from_slice(part);
            self.check_tail(who, offset / BLOCK_U64 + n as u64, &b);
            self.set_block(offset / BLOCK_U64 + n as u64, Some(Arc::new(b)), forced);
        }
        true
    }

    /// A range is zeroed. `false`: rejected.
    pub(crate) fn clear(&mut self, who: Option<HostId>, offset: u64, len: u64) -> bool {
        if self.rejects(who) {
            return false;
        }
        self.check_writer(who, offset);
        let (from, to) = (offset.div_ceil(BLOCK_U64), (offset + len) / BLOCK_U64);
        let there: Vec<BlockNo> = self.blocks.range(from..to).map(|(b, _)| *b).collect();
        there.into_iter().for_each(|b| self.set_block(b, None, false));
        true
    }

    /// Blocks whose current content is not durable: the durable content, and the current one.
    pub(crate) fn at_risk(&self) -> impl Iterator<Item = (Arc<Block>, Arc<Block>)> {
        self.risk.iter().map(|(b, old)| (block_of(&old[0].1), block_of(&self.blocks.get(b).cloned())))
    }

    /// Whether these bytes are durable in any block.
    pub(crate) fn has_durable(&self, bytes: &[u8]) -> bool {
        let durable = self.blocks.iter().map(|(b, now)| self.risk.get(b).map_or(Some(now), |old| old[0].1.as_ref()));
        durable.flatten().any(|b| (0..BLOCK_BYTES).step_by(8).any(|at| b.0[at..].starts_with(bytes)))
    }

    /// Makes all blocks durable that were written before the counter `written` had this value.
    pub(crate) fn flush(&mut self, written: u64) {
        self.flushes += 1;
        if self.loses_copies {
            self.lose_copies();
        }
        self.risk.retain(|_, old| {
            old.retain(|(by, _)| *by > written);
            !old.is_empty()
        });
    }

    /// An unreported cache loss just before a flush. It takes only copies of durable file data, because nothing can protect new data from it.
    fn lose_copies(&mut self) {
        let is_copy = |block: &BlockNo| {
            let Some(content) = self.blocks.get(block).map(|content| &content.0) else { return false };
            let is_file_data = !is_zero(content) && content[4..8] != luna_format::MAGIC.to_le_bytes();
            let is_original = |other: &BlockNo| !self.risk.contains_key(other) && self.last_write.get(other) < self.last_write.get(block);
            is_file_data && self.blocks.iter().any(|(other, durable)| durable.0 == *content && is_original(other))
        };
        let copies: Vec<BlockNo> = self.risk.keys().copied().filter(is_copy).collect();
        for (block, old) in self.risk.extract_if(.., |block, _| copies.contains(block)) {
            let (_, durable) = &old[0];
            self.blocks.insert(block, block_of(durable));
        }
    }

    fn check_writer(&mut self, who: Option<HostId>, offset: u64) {
        let (block, (from, _)) = (offset / BLOCK_U64, self.watch.unwrap_or_default());
        // A host may write its heartbeat without a lease: this is how a paused host returns.
        if block < from && !self.registers.contains(&block) {
            return;
        }
        if let Some((s, i)) = who
            && self.fenced.get(&s).is_some_and(|f| i <= *f)
        {
            self.report_violation(format!("a write of {:?} to block {block} reached the disk after FENCED (I2)", (s, i)));
        }
    }

    fn report_violation(&mut self, what: String) {
        self.wrong.get_or_insert(format!("LUN: {what}"));
    }

    fn set_block(&mut self, b: BlockNo, new: Content, forced: bool) {
        let old = self.blocks.get(&b).cloned();
        self.check_version(b, old.as_deref(), new.as_deref());
        self.written += 1;
        // New data that is written again before its flush does not become a copy of its own copy.
        if block_of(&old).0 != block_of(&new).0 || !self.risk.contains_key(&b) {
            self.last_write.insert(b, self.written);
        }
        if forced {
            self.risk.remove(&b);
        } else {
            self.risk.entry(b).or_default().push((self.written, old));
        }
        match new {
            Some(n) => drop(self.blocks.insert(b, n)),
            None => drop(self.blocks.remove(&b)),
        }
    }

    /// Checks what a host drops from its journal when it writes a new tail. A replay by another host has other rules.
    fn check_tail(&mut self, who: Option<HostId>, at: BlockNo, new: &Block) {
        let ((start, len), Some((_, volume))) = (self.journals, self.watch.filter(|_| !self.has_map)) else { return };
        if new.header().kind != Kind::JournalHeader as u16 || len == 0 {
            return;
        }
        let header = |b: &Block| b.view::<JournalHeader>(HEADER_BYTES).copied();
        let (Some(was), Some(is)) = (header(&self.block(at)), header(new)) else { return };
        if who != Some((((at - start) / len) as Slot, was.incarnation)) {
            return;
        }
        for position in was.tail..is.tail {
            let image = self.block(at + 1 + position % (len - 1));
            let (home, version) = (image.header().block, image.header().version);
            if image.header().kind == Kind::JournalDescriptor as u16 {
                continue;
            }
            let durable = self.risk.get(&home).map_or_else(|| self.blocks.get(&home), |old| old[0].1.as_ref());
            // If the home block holds no metadata now, it was freed and reused after its last image had been written back.
            let there = durable.and_then(|b| peek(b, &volume, home).ok()).map(|h| h.version);
            let there = there.or_else(|| self.highest.get(&home).copied()).unwrap_or(0);
            if there < version {
                self.report_violation(format!(
                    "the journal of {who:?} drops version {version} of block {home}; the home block has {there}"
                ));
            }
        }
    }

    fn check_version(&mut self, b: BlockNo, old: Option<&Block>, new: Option<&Block>) {
        let (Some((from, volume)), Some(new)) = (self.watch.filter(|_| !self.has_map), new) else { return };
        let Some(n) = (b >= from).then(|| peek(new, &volume, b).ok()).flatten() else { return };
        let highest = self.highest.entry(b).or_default();
        *highest = n.version.max(*highest);
        let Some(o) = old.filter(|old| old.0 != new.0).and_then(|old| peek(old, &volume, b).ok()) else { return };
        if n.version <= o.version {
            self.report_violation(format!(
                "block {b} (kind {} then {}) goes from version {} of slot {} to version {} of slot {} (I6)",
                o.kind, n.kind, o.version, o.writer, n.version, n.writer
            ));
        }
    }

    /// Submits a write. It reaches the disk when [`Medium::apply`] is called. Returns its number.
    pub(crate) fn submit(&mut self, who: Option<HostId>, from: (usize, u64), at: u64, load: Payload, forced: bool) -> u64 {
        self.next_write += 1;
        self.pending.insert(self.next_write, PendingWrite { who, from, at, load, forced });
        self.next_write
    }

    /// A write reaches the disk, if it is still in flight. `false`: it was rejected.
    pub(crate) fn apply(&mut self, id: u64) -> bool {
        let Some(f) = self.pending.remove(&id) else { return true };
        match f.load {
            Payload::Bytes(bytes) => self.write(f.who, f.at, &bytes, f.forced),
            Payload::Zeroes(len) => self.clear(f.who, f.at, len),
            Payload::Sectors(bytes) => {
                let (at, blocks) = self.blocks_with(f.at, &bytes);
                self.write(f.who, at, &blocks, f.forced)
            }
        }
    }

    /// The whole blocks around a range: their offset and their content.
    fn blocks_around(&self, offset: u64, len: usize) -> (u64, Vec<u8>) {
        let at = offset / BLOCK_U64 * BLOCK_U64;
        let mut blocks = vec![0; ((offset - at) as usize + len).next_multiple_of(BLOCK_BYTES)];
        self.read(&mut blocks, at);
        (at, blocks)
    }

    /// The same, after a write of these bytes.
    fn blocks_with(&self, offset: u64, bytes: &[u8]) -> (u64, Vec<u8>) {
        let (at, mut blocks) = self.blocks_around(offset, bytes.len());
        blocks[(offset - at) as usize..][..bytes.len()].copy_from_slice(bytes);
        (at, blocks)
    }

    /// Reads a range that may begin inside a block.
    pub(crate) fn read_sectors(&self, offset: u64, len: usize) -> Vec<u8> {
        let (at, blocks) = self.blocks_around(offset, len);
        blocks[(offset - at) as usize..][..len].to_vec()
    }

    /// Only some sectors of a write reach the disk.
    pub(crate) fn apply_torn(&mut self, id: u64, rng: &mut Rng) {
        let Some(f) = self.pending.remove(&id) else { return };
        let (at, mut bytes) = match f.load {
            Payload::Bytes(bytes) => (f.at, bytes),
            Payload::Sectors(bytes) => self.blocks_with(f.at, &bytes),
            Payload::Zeroes(len) => {
                self.clear(f.who, f.at, rng.u64(0..=len / BLOCK_U64) * BLOCK_U64);
                return;
            }
        };
        // In most cases the first sectors, as after a lost connection; sometimes a random set.
        let keep = rng.usize(0..=bytes.len() / SECTOR);
        let any = rng.u8(0..4) == 0;
        let mut old = vec![0; bytes.len()];
        self.read(&mut old, at);
        for n in 0..bytes.len() / SECTOR {
            if if any { rng.bool() } else { n >= keep } {
                let s = n * SECTOR..(n + 1) * SECTOR;
                bytes[s.clone()].copy_from_slice(&old[s]);
            }
        }
        self.write(f.who, at, &bytes, f.forced);
    }

    /// A write is lost.
    pub(crate) fn drop_write(&mut self, id: u64) {
        self.pending.remove(&id);
    }

    /// Writes of one process that are in flight.
    pub(crate) fn writes_of(&self, from: (usize, u64)) -> Vec<u64> {
        self.pending.iter().filter(|(_, f)| f.from == from).map(|(id, _)| *id).collect()
    }

    /// Whether a write contains file data, not metadata.
    pub(crate) fn is_data(&self, id: u64) -> bool {
        self.pending.get(&id).is_some_and(PendingWrite::is_data)
    }

    /// Whether a process has file data in flight.
    pub(crate) fn has_data_of(&self, from: (usize, u64)) -> bool {
        self.pending.values().any(|f| f.from == from && f.is_data())
    }

    /// Ends these writes in flight: each one reaches the disk or is lost.
    pub(crate) fn drain(&mut self, which: impl Fn(&PendingWrite) -> bool, rng: &mut Rng) {
        let ids: Vec<u64> = self.pending.iter().filter(|(_, f)| which(f)).map(|(id, _)| *id).collect();
        for id in ids {
            if rng.bool() {
                self.apply(id);
            } else {
                self.drop_write(id);
            }
        }
    }

    /// The target fences a host: writes in flight complete or are lost, later ones are rejected.
    pub(crate) fn fence(&mut self, who: HostId, rng: &mut Rng) {
        self.drain(|f| f.who.is_some_and(|(s, i)| s == who.0 && i <= who.1), rng);
        let lowest = self.lowest.entry(who.0).or_default();
        *lowest = (*lowest).max(who.1 + 1);
    }

    /// The FENCED record of `who` is on the LUN. No write of it may reach the disk from now on.
    pub(crate) fn mark_fenced(&mut self, who: HostId) {
        let newest = self.fenced.entry(who.0).or_default();
        *newest = (*newest).max(who.1);
    }

    /// The target loses power: its write cache and the writes in flight are lost.
    pub(crate) fn power_cut(&mut self, rng: &mut Rng) -> usize {
        self.pending.clear();
        self.lose_cache(rng)
    }

    /// The target loses its write cache. Blocks that were not flushed get any of their contents, or a torn one. Returns their number.
    pub(crate) fn lose_cache(&mut self, rng: &mut Rng) -> usize {
        let risk = std::mem::take(&mut self.risk);
        let lost = risk.len();
        for (b, old) in risk {
            let mut versions: Vec<Content> = old.into_iter().map(|(_, content)| content).collect();
            versions.push(self.blocks.get(&b).cloned());
            let pick = rng.usize(0..versions.len());
            let mut left = versions[pick].clone();
            if pick + 1 < versions.len() && rng.u8(0..4) == 0 {
                let (old, new) = (block_of(&left), block_of(&versions[pick + 1]));
                let mut torn = Block::clone(&old);
                let from = rng.usize(0..BLOCK_BYTES / SECTOR) * SECTOR;
                let ends = rng.bool();
                let range = if ends { from..BLOCK_BYTES } else { 0..from };
                torn.0[range.clone()].copy_from_slice(&new.0[range]);
                left = Some(Arc::new(torn));
            }
            match left {
                Some(l) => drop(self.blocks.insert(b, l)),
                None => drop(self.blocks.remove(&b)),
            }
        }
        lost
    }
}

fn block_of(c: &Content) -> Arc<Block> {
    c.clone().unwrap_or_else(|| Arc::new(Block::zeroed()))
}
