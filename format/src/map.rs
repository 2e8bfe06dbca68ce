//! The map of a volume that spans several LUNs. It translates volume addresses to locations on the LUNs.
//!
//! Volume addresses do not change when data moves to another LUN. Everything before the journals is the *front*: the cluster blocks and the
//! map itself. It has the same addresses on every LUN, and resides on one of them. The rest is divided into *chunks*. Each chunk has one
//! location ([`Place`]), or two while it moves.
//!
//! The map is stored twice, in two halves of its region in the front. Version v is in half v % 2. A membership record says which version
//! is valid, so the other half can be written at any time.
//!
//! Hosts switch to the next map one by one, so two consecutive maps are in use concurrently. [`Map::may_follow`] checks the rule that makes
//! this safe: a location that either map reads is written by both.
//!
//! Invariant: a map that [`Map::decode`] returns has passed [`Map::check`]: each location is inside its LUN and belongs to only one chunk.

use crate::superblock::Superblock;
use crate::{BLOCK_BYTES, Block, BlockNo, CheckError, Expect, HEADER_BYTES, Kind, Stamp, VolumeId, ag, open, seal};
use std::collections::BTreeSet;
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

/// Maximum number of LUNs of a volume.
pub const MAX_LUNS: usize = 32;
/// Address of the label on each LUN of a volume over several LUNs.
pub const LABEL_BLOCK: BlockNo = 7;
/// A copy of the label. Without its label, a LUN cannot be recognized.
pub const LABEL_COPY_BLOCK: BlockNo = 5;
/// Where the last superblock copy of a volume over several LUNs is, in the front. Its address is the last one of the volume.
pub const LAST_COPY_BLOCK: BlockNo = 6;
/// Size of the name of a LUN in bytes.
pub const NAME_BYTES: usize = 84;
/// Entries in a block of the map.
pub const ENTRIES: usize = (BLOCK_BYTES - HEADER_BYTES) / size_of::<Entry>();
/// Widest stripe, as a power of two.
pub const MAX_STRIPE: u8 = 3;

/// Location flag: writes go to this location.
pub const WRITTEN: u8 = 1;
/// Location flag: reads are served from this location.
pub const READ: u8 = 2;
/// Location flag: the chunk is being copied to this location.
pub const FILLING: u8 = 4;

/// A location on a LUN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Place {
    /// 0: start of the location on the LUN, in MiB.
    pub mib: u32,
    /// 4: number of the LUN.
    pub lun: u8,
    /// 5: [`WRITTEN`], [`READ`], [`FILLING`]; 0 = no location.
    pub flags: u8,
    /// 6: width of the stripe of this chunk, as a power of two. Only in the first location.
    pub stripe: u8,
    /// 7: zero.
    pub zero: u8,
}

/// The locations of a chunk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Entry {
    /// 0: the location that serves reads. All zero if the chunk is unmapped.
    pub first: Place,
    /// 8: a write-only mirror: the target of a move, or its source once the copy is complete.
    pub second: Place,
}

impl Entry {
    /// An entry with one location.
    pub fn at(lun: u8, mib: u32, stripe: u8) -> Self {
        Self { first: Place { mib, lun, flags: READ | WRITTEN, stripe, zero: 0 }, second: Place::default() }
    }

    /// Whether the chunk is mapped.
    pub fn is_placed(&self) -> bool {
        self.first.flags != 0
    }

    /// Whether the chunk is being copied to its second location.
    pub fn is_filling(&self) -> bool {
        self.second.flags & FILLING != 0
    }

    /// All locations, in the order in which they must be written.
    pub fn places(&self) -> impl Iterator<Item = Place> + use<> {
        [self.first, self.second].into_iter().filter(|p| p.flags != 0)
    }

    /// The entry after the copy has completed: the two locations swap roles.
    fn switched_over(self) -> Self {
        let first = Place { flags: READ | WRITTEN, stripe: self.first.stripe, ..self.second };
        Self { first, second: Place { flags: WRITTEN, stripe: 0, ..self.first } }
    }

    fn is_valid(&self) -> bool {
        let first = matches!(self.first.flags, 0) || self.first.flags == READ | WRITTEN;
        let second = matches!(self.second.flags, 0 | WRITTEN) || self.second.flags == WRITTEN | FILLING;
        first && second && (self.is_placed() || self.second.flags == 0) && self.first.stripe <= MAX_STRIPE
    }
}

/// State of a LUN: no LUN has this number.
pub const LUN_NONE: u32 = 0;
/// State of a LUN: known to all hosts, but holds no data yet.
pub const LUN_KNOWN: u32 = 1;
/// State of a LUN: in use.
pub const LUN_USED: u32 = 2;
/// State of a LUN: it is being evacuated.
pub const LUN_LEAVING: u32 = 3;
/// State of a LUN: it has been evacuated, and its label is being erased. Hosts no longer need access to it.
pub const LUN_EMPTY: u32 = 4;

/// A LUN of the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct LunEntry {
    /// 0: identity of the LUN, as in its label.
    pub id: [u8; 16],
    /// 16: size in blocks that all hosts see.
    pub blocks: u64,
    /// 24: one of `LUN_*`.
    pub state: u32,
    /// 28: [`LUN_LEAVING`]: 1 + number of the LUN that gets the content; 0 = any.
    pub into: u32,
    /// 32: first map version in which all hosts also write their heartbeats to this LUN; 0 = from the beginning.
    pub since: u32,
    /// 36: path or URL under which it was added. On another host it may have another path.
    pub name: [u8; NAME_BYTES],
}

impl LunEntry {
    /// Whether the LUN may hold data, so that every host needs access to it.
    pub fn is_used(&self) -> bool {
        matches!(self.state, LUN_USED | LUN_LEAVING)
    }

    /// Path or URL, without padding.
    pub fn name(&self) -> String {
        crate::cluster::untext(&self.name)
    }
}

/// First block of a half, and the body of a label. Starts at byte 64.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Head {
    /// 64: size of the address space in blocks.
    blocks: u64,
    /// 72: number of chunks.
    chunks: u64,
    /// 80: the locations of the front.
    front: Entry,
    /// 96: the LUNs.
    luns: [LunEntry; MAX_LUNS],
    /// 3936: only in a label: 1 + number of this LUN; 0 = it was removed from the volume.
    number: u32,
    /// 3940: zero.
    zero: u32,
}
const _: () = assert!(std::mem::offset_of!(Head, luns) == 96 - HEADER_BYTES);
const _: () = assert!(std::mem::offset_of!(Head, number) == 3936 - HEADER_BYTES);
const _: () = assert!(HEADER_BYTES + size_of::<Head>() <= BLOCK_BYTES);

/// The mapping of a volume's chunks to its LUNs.
#[derive(Clone, PartialEq, Eq)]
pub struct Map {
    /// Grows by one with each change.
    pub version: u64,
    /// First block after the front, on the volume and on each LUN.
    pub start: BlockNo,
    /// Size of a chunk in blocks, as a power of two.
    pub shift: u32,
    /// Size of the address space in blocks.
    pub blocks: u64,
    /// The locations of the front.
    pub front: Entry,
    /// The LUNs by number.
    pub luns: [LunEntry; MAX_LUNS],
    /// The chunks, in the order of their addresses.
    pub entries: Vec<Entry>,
}

/// The free locations of one LUN, in descending order.
struct FreeList {
    lun: usize,
    locations: Vec<u64>,
}

/// Part of a range of addresses that is contiguous on its LUN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// The locations of its chunk.
    pub entry: Entry,
    /// Offset from the start of each location, in blocks.
    pub at: BlockNo,
    /// Its length in blocks.
    pub blocks: u64,
}

impl Part {
    /// Address on the LUN of `place`.
    pub fn address(&self, place: Place) -> BlockNo {
        u64::from(place.mib) * ag::SEGMENT_BLOCKS + self.at
    }
}

impl std::fmt::Debug for Map {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let used = self.luns.iter().filter(|l| l.state != LUN_NONE).count();
        f.debug_struct("Map")
            .field("version", &self.version)
            .field("luns", &used)
            .field("pieces", &self.entries.len())
            .finish_non_exhaustive()
    }
}

impl Map {
    /// The first map of a volume that has been on one LUN: each chunk stays where it is.
    pub fn of_one_lun(sb: &Superblock, name: &str) -> Self {
        let mut luns = [LunEntry::new_zeroed(); MAX_LUNS];
        luns[0] = LunEntry { id: sb.lun_id, blocks: sb.total_blocks, state: LUN_USED, into: 0, since: 0, name: name_field(name) };
        let mut map = Self {
            version: 1,
            start: sb.journal_start,
            shift: sb.chunk_shift,
            blocks: sb.total_blocks,
            front: Entry::at(0, 0, 0),
            luns,
            entries: Vec::new(),
        };
        map.entries = (0..map.places(0)).map(|n| Entry::at(0, map.mib_of(n), 0)).collect();
        map
    }

    /// The map of a new volume over these LUNs: identity, size in blocks, and name of each. The front and the journals are on the first one.
    /// `None` if it is too small for them.
    pub fn of_luns(sb: &Superblock, luns: &[([u8; 16], u64, String)], stripe: bool) -> Option<Self> {
        let (id, blocks, name) = luns.first()?;
        let mut map = Self::of_one_lun(&Superblock { total_blocks: *blocks, lun_id: *id, ..*sb }, name);
        for (n, (id, blocks, name)) in luns.iter().enumerate() {
            map.luns[n] = LunEntry { id: *id, blocks: *blocks, state: LUN_USED, into: 0, since: 0, name: name_field(name) };
        }
        let journals = ((sb.ag_start - sb.journal_start) >> sb.chunk_shift) as usize;
        if map.entries.len() < journals {
            return None;
        }
        map.entries.truncate(journals);
        let numbers: Vec<usize> = (0..luns.len()).collect();
        Some(Self { version: 1, ..map.extended(&numbers, stripe, Self::room(sb))? })
    }

    /// Size of a chunk in blocks.
    pub fn chunk_blocks(&self) -> u64 {
        1 << self.shift
    }

    /// Number of chunks that fit on a LUN. The last block is excluded, because it may have held a superblock copy.
    pub fn places(&self, lun: usize) -> u64 {
        self.luns[lun].blocks.saturating_sub(self.start + 1) >> self.shift
    }

    /// Start of location `n` of any LUN, in MiB.
    fn mib_of(&self, n: u64) -> u32 {
        ((self.start + (n << self.shift)) / ag::SEGMENT_BLOCKS) as u32
    }

    /// The number of a location on its LUN.
    fn location_index(&self, place: Place) -> u64 {
        (u64::from(place.mib) * ag::SEGMENT_BLOCKS).saturating_sub(self.start) >> self.shift
    }

    /// The part that begins at `block` and has at most `len` blocks; `None` if the address is unmapped.
    pub fn part(&self, block: BlockNo, len: u64) -> Option<Part> {
        if block < self.start {
            return Some(Part { entry: self.front, at: block, blocks: len.min(self.start - block) });
        }
        let offset = block - self.start;
        let mask = self.chunk_blocks() - 1;
        let number = (offset >> self.shift) as usize;
        let Some(entry) = self.entries.get(number).filter(|e| e.is_placed()) else {
            return (block + 1 == self.blocks).then_some(Part { entry: self.front, at: LAST_COPY_BLOCK, blocks: 1 });
        };
        let stripe = u32::from(entry.first.stripe);
        if stripe > 0 {
            // Consecutive MiBs go to the chunks of a stripe in round-robin order.
            let run = offset & ((self.chunk_blocks() << stripe) - 1);
            let mib = run / ag::SEGMENT_BLOCKS;
            let rest = run % ag::SEGMENT_BLOCKS;
            let chunk = (number >> stripe << stripe) + (mib & ((1 << stripe) - 1)) as usize;
            let at = (mib >> stripe) * ag::SEGMENT_BLOCKS + rest;
            let entry = *self.entries.get(chunk).filter(|e| e.is_placed())?;
            return Some(Part { entry, at, blocks: len.min(ag::SEGMENT_BLOCKS - rest) });
        }
        let at = offset & mask;
        let mut blocks = self.chunk_blocks() - at;
        // Merge chunks that are adjacent both on the volume and on the LUN.
        for (last, next) in self.entries[number..].iter().zip(self.entries[number + 1..].iter()) {
            let follows = last.first.lun == next.first.lun && self.location_index(last.first) + 1 == self.location_index(next.first);
            if blocks >= len || !follows || last.second.flags | next.second.flags | next.first.stripe != 0 || !next.is_placed() {
                break;
            }
            blocks += self.chunk_blocks();
        }
        Some(Part { entry: *entry, at, blocks: blocks.min(len) })
    }

    /// All parts of a range; `None` if an address is unmapped.
    pub fn parts(&self, mut block: BlockNo, mut len: u64) -> Option<Vec<Part>> {
        let mut all = Vec::new();
        while len > 0 {
            let part = self.part(block, len)?;
            block += part.blocks;
            len -= part.blocks;
            all.push(part);
        }
        Some(all)
    }

    /// The numbers of all LUNs that a host must reach: the volume may have data there.
    pub fn used_luns(&self) -> impl Iterator<Item = usize> + '_ {
        (0..MAX_LUNS).filter(|n| self.luns[*n].is_used())
    }

    /// The number of the LUN with this identity.
    pub fn number_of(&self, id: &[u8; 16]) -> Option<usize> {
        (0..MAX_LUNS).find(|n| self.luns[*n].state != LUN_NONE && self.luns[*n].id == *id)
    }

    /// Number of chunks that have a location on this LUN, including write-only ones.
    pub fn chunks_on(&self, lun: usize) -> u64 {
        self.entries.iter().filter(|e| e.places().any(|p| usize::from(p.lun) == lun)).count() as u64
    }

    /// The chunks in the stripe of chunk `n`, which must be mapped together.
    pub fn stripe_of(&self, n: usize) -> std::ops::Range<usize> {
        let stripe = self.entries.get(n).map_or(0, |e| e.first.stripe);
        let first = n >> stripe << stripe;
        first..(first + (1 << stripe)).min(self.entries.len())
    }

    /// The address of MiB `mib` of chunk `n`.
    pub fn address_in(&self, n: usize, mib: u64) -> BlockNo {
        let stripe = self.entries[n].first.stripe;
        let first = self.stripe_of(n).start;
        self.address_of(first) + ((mib << stripe) + (n - first) as u64) * ag::SEGMENT_BLOCKS
    }

    /// First block of chunk `n`.
    pub fn address_of(&self, n: usize) -> BlockNo {
        self.start + ((n as u64) << self.shift)
    }

    /// Whether a copy is under way, or a LUN is being evacuated.
    pub fn is_moving(&self) -> bool {
        let moves = |e: &Entry| e.second.flags != 0;
        self.luns.iter().any(|l| matches!(l.state, LUN_LEAVING | LUN_EMPTY)) || moves(&self.front) || self.entries.iter().any(moves)
    }

    /// Numbers of the locations that are in use, for each LUN.
    fn used_locations(&self) -> [BTreeSet<u64>; MAX_LUNS] {
        let mut in_use = [const { BTreeSet::new() }; MAX_LUNS];
        for place in self.entries.iter().flat_map(Entry::places) {
            in_use[usize::from(place.lun) % MAX_LUNS].insert(self.location_index(place));
        }
        in_use
    }

    /// Number of free locations on LUNs that may get data.
    pub fn free_places(&self) -> u64 {
        let in_use = self.used_locations();
        (0..MAX_LUNS).filter(|n| self.luns[*n].state == LUN_USED).map(|n| self.places(n).saturating_sub(in_use[n].len() as u64)).sum()
    }

    /// A copy with the next version number, for the caller to modify.
    #[must_use]
    pub fn next(&self) -> Self {
        Self { version: self.version + 1, ..self.clone() }
    }

    /// The next map, which assigns the free locations of these LUNs to unmapped chunks, and then to new chunks at the end of the volume, up
    /// to `room` chunks in total. `None` if nothing can be assigned. With `stripe`, the new chunks are striped across the LUNs.
    pub fn extended(&self, luns: &[usize], stripe: bool, room: u64) -> Option<Self> {
        let in_use = self.used_locations();
        let mut next = self.next();
        let free_on = |lun: usize| (0..self.places(lun)).rev().filter(|p| !in_use[lun].contains(p)).collect();
        let mut free: Vec<FreeList> = luns.iter().map(|&lun| FreeList { lun, locations: free_on(lun) }).collect();
        for entry in next.entries.iter_mut().filter(|e| !e.is_placed()) {
            let Some(emptiest) = free.iter_mut().max_by_key(|f| f.locations.len()) else { break };
            let Some(place) = emptiest.locations.pop() else { break };
            *entry = Entry::at(emptiest.lun as u8, self.mib_of(place), 0);
        }
        let width = (luns.len().min(1 << MAX_STRIPE)).checked_ilog2().filter(|_| stripe).unwrap_or(0);
        while (next.entries.len() as u64) < room && free.iter().any(|f| !f.locations.is_empty()) {
            let aligned = next.entries.len() & ((1 << width) - 1) == 0;
            let with_space: Vec<usize> = (0..free.len()).filter(|f| !free[*f].locations.is_empty()).take(1 << width).collect();
            if width > 0 && aligned && with_space.len() == 1 << width && next.entries.len() as u64 + (1 << width) <= room {
                for f in with_space {
                    let place = free[f].locations.pop()?;
                    next.entries.push(Entry::at(free[f].lun as u8, self.mib_of(place), width as u8));
                }
                continue;
            }
            // Choose the LUN with the most free space, so that all LUNs fill up together.
            let emptiest = free.iter_mut().max_by_key(|f| f.locations.len())?;
            let place = emptiest.locations.pop()?;
            next.entries.push(Entry::at(emptiest.lun as u8, self.mib_of(place), 0));
        }
        if next.entries.len() > self.entries.len() {
            next.blocks = self.start + ((next.entries.len() as u64) << self.shift) + 1;
        }
        (next.entries != self.entries).then_some(next)
    }

    /// Advances all moves by one step: completed copies start to serve reads, old locations are released, and up to `batch` chunks start to
    /// move off the LUNs that are being evacuated. The front moves last. `None` if nothing is left to do, or no location is free.
    ///
    /// The caller must have copied all [`FILLING`] chunks, and erased the LUNs in state [`LUN_EMPTY`].
    pub fn advanced(&self, batch: usize) -> Option<Self> {
        self.advanced_by(batch as u64, &mut |_| Some(1))
    }

    /// Like [`Self::advanced`], but each chunk counts toward `batch` with its weight. A weight of `None` means that the chunk could not be
    /// copied, and stays where it is.
    pub fn advanced_by(&self, batch: u64, weight: &mut dyn FnMut(usize) -> Option<u64>) -> Option<Self> {
        let mut in_use = self.used_locations();
        let mut next = self.next();
        let mut started = 0;
        // On each LUN, all locations below this index are in use.
        let mut first = [0; MAX_LUNS];
        let chunks = next.entries.iter_mut().enumerate().map(|(number, entry)| (Some(number), entry));
        for (number, entry) in chunks.chain([(None, &mut next.front)]) {
            match entry.second.flags {
                0 => {}
                flags if flags & FILLING != 0 && number.is_none_or(|n| weight(n).is_some()) => {
                    *entry = entry.switched_over();
                    // The next batch starts only when this one is no longer mirrored.
                    started = batch;
                }
                _ => entry.second = Place::default(),
            }
        }
        for number in 0..next.entries.len() {
            let entry = next.entries[number];
            let from = usize::from(entry.first.lun);
            if started >= batch || !entry.is_placed() || entry.second.flags != 0 || self.luns[from].state != LUN_LEAVING {
                continue;
            }
            let Some(weight) = weight(number) else { continue };
            let Some((lun, place)) = self.free_location(from, &in_use, &mut first) else { break };
            in_use[lun].insert(place);
            next.entries[number].second = Place { mib: self.mib_of(place), lun: lun as u8, flags: WRITTEN | FILLING, stripe: 0, zero: 0 };
            started += weight;
        }
        for lun in (0..MAX_LUNS).filter(|n| self.luns[*n].state == LUN_LEAVING) {
            let is_on = |e: &Entry| e.places().any(|p| usize::from(p.lun) == lun);
            if next.entries.iter().any(is_on) {
                continue;
            }
            if next.front.second.flags == 0 && usize::from(next.front.first.lun) == lun {
                let to = self.evacuation_targets(lun).next()?;
                next.front.second = Place { mib: 0, lun: to as u8, flags: WRITTEN | FILLING, stripe: 0, zero: 0 };
            } else if !is_on(&next.front) && self.chunks_on(lun) == 0 && !is_on(&self.front) {
                next.luns[lun].state = LUN_EMPTY;
            }
        }
        (0..MAX_LUNS).filter(|n| self.luns[*n].state == LUN_EMPTY).for_each(|n| next.luns[n] = LunEntry::new_zeroed());
        let changed = next.entries != self.entries || next.front != self.front || next.luns != self.luns;
        changed.then_some(next)
    }

    /// The LUNs to which the content of `from` may move.
    fn evacuation_targets(&self, from: usize) -> impl Iterator<Item = usize> + '_ {
        let into = self.luns[from].into as usize;
        (0..MAX_LUNS).filter(move |n| self.luns[*n].state == LUN_USED && (into == 0 || into == *n + 1))
    }

    /// A free location for a chunk of LUN `from`, on the eligible LUN with the most free space. `first` holds the search cursor of each
    /// LUN.
    fn free_location(&self, from: usize, in_use: &[BTreeSet<u64>; MAX_LUNS], first: &mut [u64; MAX_LUNS]) -> Option<(usize, u64)> {
        let lun = self.evacuation_targets(from).max_by_key(|n| self.places(*n).saturating_sub(in_use[*n].len() as u64))?;
        first[lun] = (first[lun]..self.places(lun)).find(|place| !in_use[lun].contains(place))?;
        Some((lun, first[lun]))
    }

    /// Whether hosts may use this map and `next` concurrently. For each chunk that both have mapped, a location that either one reads must
    /// be written by both. No location may pass directly from one chunk to another. The caller must ensure that a copy is complete
    /// before its location serves reads.
    pub fn may_follow(&self, next: &Self) -> bool {
        let has = |e: &Entry, flag: u8, p: Place| e.places().any(|q| (q.lun, q.mib) == (p.lun, p.mib) && q.flags & flag != 0);
        let follows = |old: &Entry, new: &Entry| {
            let written = |a: &Entry, b: &Entry| a.places().filter(|p| p.flags & READ != 0).all(|p| has(b, WRITTEN, p));
            !old.is_placed() || !new.is_placed() || written(old, new) && written(new, old)
        };
        // Hosts that use the old map may still write to all of its locations.
        let in_use = self.used_locations();
        let uses_only_free_locations = |(n, new): (usize, &Entry)| {
            let old = self.entries.get(n).copied().unwrap_or_default();
            let is_free = |p: Place| !in_use[usize::from(p.lun) % MAX_LUNS].contains(&self.location_index(p));
            new.places().filter(|p| !has(&old, WRITTEN, *p)).all(is_free)
        };
        next.version == self.version + 1
            && next.entries.len() >= self.entries.len()
            && follows(&self.front, &next.front)
            && self.entries.iter().zip(&next.entries).all(|(old, new)| follows(old, new))
            && next.entries.iter().enumerate().all(uses_only_free_locations)
    }

    /// Checks that each location is inside a LUN of the volume, and belongs to only one chunk.
    pub fn check(&self, block: BlockNo) -> Result<(), CheckError> {
        let bad = |what, found: u64| Err(CheckError::Field { block, what, found });
        let mut in_use = [const { BTreeSet::new() }; MAX_LUNS];
        let is_lun = |p: Place| self.luns.get(usize::from(p.lun)).is_some_and(|l| l.state != LUN_NONE);
        let mut fronts = self.front.places();
        if !self.front.is_valid() || !self.front.is_placed() || fronts.any(|p| p.mib != 0 || !is_lun(p)) {
            return bad("front of the map", u64::from(self.front.first.lun));
        }
        if self.blocks <= self.start || self.blocks > 1 << 51 {
            return bad("size in the map", self.blocks);
        }
        for (n, entry) in self.entries.iter().enumerate() {
            if !entry.is_valid() {
                return bad("entry of the map", n as u64);
            }
            for place in entry.places() {
                let number = self.location_index(place);
                let is_inside = is_lun(place) && number < self.places(usize::from(place.lun)) && place.mib == self.mib_of(number);
                if !is_inside || !in_use[usize::from(place.lun)].insert(number) {
                    return bad("place in the map", n as u64);
                }
            }
        }
        Ok(())
    }

    /// The largest number of chunks for which the volume has room in its map.
    pub fn room(sb: &Superblock) -> u64 {
        (sb.map_blocks / 2).saturating_sub(1) * ENTRIES as u64
    }

    /// First block of the half that has this version.
    pub fn half(sb: &Superblock, version: u64) -> BlockNo {
        sb.map_start + version % 2 * (sb.map_blocks / 2)
    }

    fn head(&self, number: u32) -> Head {
        let chunks = self.entries.len() as u64;
        Head { blocks: self.blocks, chunks, front: self.front, luns: self.luns, number, zero: 0 }
    }

    /// All blocks of the map, for the address [`Self::half`].
    pub fn encode(&self, volume: VolumeId, sb: &Superblock) -> Vec<Block> {
        let start = Self::half(sb, self.version);
        let stamp = |kind, block| Stamp { kind, volume, block, owner: 0, version: self.version, writer: 0, epoch: 0 };
        let mut all = vec![with_body(self.head(0).as_bytes(), &stamp(Kind::Map, start))];
        for (n, part) in (1..).zip(self.entries.chunks(ENTRIES)) {
            all.push(with_body(part.as_bytes(), &stamp(Kind::MapEntries, start + n)));
        }
        all
    }

    /// Number of blocks of the map whose first block is `head`.
    pub fn count_blocks(head: &Block, volume: VolumeId, sb: &Superblock, version: u64) -> Result<u64, CheckError> {
        let chunks = read_head(head, volume, sb, version)?.chunks;
        Ok(1 + chunks.div_ceil(ENTRIES as u64))
    }

    /// Reads the map from all its blocks.
    pub fn decode(blocks: &[Block], volume: VolumeId, sb: &Superblock, version: u64) -> Result<Self, CheckError> {
        let start = Self::half(sb, version);
        let missing = || CheckError::Field { block: start, what: "length of the map", found: blocks.len() as u64 };
        let head = read_head(blocks.first().ok_or_else(missing)?, volume, sb, version)?;
        let mut entries: Vec<Entry> = Vec::new();
        for (b, block) in blocks[1..].iter().zip(start + 1..) {
            check_version(open(b, &Expect { kind: Kind::MapEntries, volume, block, owner: Some(0) })?.version, version, block)?;
            entries.extend(b.view::<[Entry; ENTRIES]>(HEADER_BYTES).into_iter().flatten());
        }
        if (entries.len() as u64) < head.chunks {
            return Err(missing());
        }
        entries.truncate(head.chunks as usize);
        let Head { blocks, front, luns, .. } = head;
        let map = Self { version, start: sb.journal_start, shift: sb.chunk_shift, blocks, front, luns, entries };
        map.check(start)?;
        Ok(map)
    }

    /// The label of LUN `number`, or with `None` that of a LUN that was removed from the volume.
    pub fn label(&self, volume: VolumeId, number: Option<usize>) -> Block {
        let number = number.map_or(0, |n| n as u32 + 1);
        let stamp = Stamp { kind: Kind::Label, volume, block: LABEL_BLOCK, owner: 0, version: self.version, writer: 0, epoch: 0 };
        with_body(self.head(number).as_bytes(), &stamp)
    }
}

/// The label of a LUN: which volume it belongs to, and where the other LUNs were when it was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Label {
    /// Identity of the volume.
    pub volume: VolumeId,
    /// Version of the map when the label was written.
    pub version: u64,
    /// Number of this LUN; `None` if it was removed from the volume.
    pub number: Option<usize>,
    /// Number of the LUN with the front.
    pub front: usize,
    /// All LUNs.
    pub luns: [LunEntry; MAX_LUNS],
}

impl Label {
    /// Reads the block [`LABEL_BLOCK`] of a LUN. `None`: it has no label.
    pub fn read(b: &Block) -> Option<Self> {
        let volume = b.header().volume;
        let h = open(b, &Expect { kind: Kind::Label, volume, block: LABEL_BLOCK, owner: Some(0) }).ok()?;
        let head = b.view::<Head>(HEADER_BYTES)?;
        let number = head.number.checked_sub(1).map(|n| n as usize).filter(|n| *n < MAX_LUNS);
        let front = usize::from(head.front.first.lun) % MAX_LUNS;
        Some(Self { volume, version: h.version, number, front, luns: head.luns })
    }

    /// Whether the LUN was still being added when the label was written, and so held no data.
    pub fn is_only_known(&self) -> bool {
        self.number.is_some_and(|n| self.luns[n].state == LUN_KNOWN)
    }

    /// Identity of this LUN; `None` if it was removed from the volume.
    pub fn id(&self) -> Option<[u8; 16]> {
        self.number.map(|n| self.luns[n].id)
    }
}

/// Whether blocks 0 and [`LABEL_BLOCK`] of a device are consistent with it being LUN `id` of this volume. An unreadable block (`None`) is
/// no evidence against that. A damaged block is accepted if its header names the volume.
pub fn is_lun(first: Option<&Block>, label: Option<&Block>, volume: VolumeId, id: [u8; 16]) -> bool {
    let names_volume = |b: &Block| b.header().volume == volume;
    (first.is_none_or(names_volume) || label.is_some_and(names_volume))
        && label.and_then(Label::read).is_none_or(|label| label.id() == Some(id))
}

fn with_body(body: &[u8], stamp: &Stamp) -> Block {
    let mut b = Block::zeroed();
    b.0[HEADER_BYTES..HEADER_BYTES + body.len()].copy_from_slice(body);
    seal(&mut b, stamp);
    b
}

fn check_version(found: u64, wanted: u64, block: BlockNo) -> Result<(), CheckError> {
    if found == wanted { Ok(()) } else { Err(CheckError::Field { block, what: "version of the map", found }) }
}

fn read_head(b: &Block, volume: VolumeId, sb: &Superblock, version: u64) -> Result<Head, CheckError> {
    let block = Map::half(sb, version);
    check_version(open(b, &Expect { kind: Kind::Map, volume, block, owner: Some(0) })?.version, version, block)?;
    let head = b.view::<Head>(HEADER_BYTES).copied().filter(|h| h.chunks <= Map::room(sb));
    head.ok_or(CheckError::Field { block, what: "number of pieces", found: Map::room(sb) })
}

/// Path or URL of a LUN as a field; truncated if it is too long.
pub fn name_field(name: &str) -> [u8; NAME_BYTES] {
    let mut field = [0; NAME_BYTES];
    let len = name.floor_char_boundary(NAME_BYTES - 1);
    field[..len].copy_from_slice(&name.as_bytes()[..len]);
    field
}

#[cfg(test)]
mod tests;
