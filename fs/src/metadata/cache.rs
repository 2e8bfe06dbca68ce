//! The metadata cache of one host: verified metadata blocks in memory, and what must still be written back.
//!
//! Invariants:
//! - A block is cached only while this host holds the lock of the block (CR or stronger), or no other host uses the
//!   volume. Otherwise another host could change the block unnoticed.
//! - Every cached block has passed `format::open`.
//! - A dirty block has two journal batches: `last` contains its newest image, `first` the oldest image that is not
//!   written back. The journal must keep all records from `first` on, or a crash loses changes.
//!
//! The cache does no I/O. `volume` reads blocks and writes them back.

use crate::metadata::attribute_history::{AttributeHistory, Attributes};
use crate::metadata::budget::CacheBudget;
use crate::metadata::discards::DiscardBacklog;
use crate::metadata::group_hints::Hints;
use crate::metadata::lock_names::{self, Class};
use crate::metadata::rule::DisabledRules;
use luna_dlm::Name;
use luna_format::inode::Inode;
use luna_format::{Block, BlockNo, HEADER_BYTES, Ino, Kind};
use luna_journal::Sequence;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;

/// With more dirty blocks than this, write-back starts immediately.
pub(crate) const MAX_DIRTY_BLOCKS: usize = 4096;
/// One step of an eviction examines this many blocks.
pub(crate) const BLOCKS_PER_EVICTION: usize = 256;

/// The journal batches that hold the images of a dirty block.
#[derive(Clone, Copy, Debug)]
pub struct DirtyBatches {
    /// The batch of the oldest image that is not written back.
    pub first: Sequence,
    /// The batch of the newest image.
    pub last: Sequence,
    /// The batch of the newest image that an fsync must wait for, or 0.
    pub awaited: Sequence,
}

/// The last image of a block that was freed while dirty.
#[derive(Debug)]
struct FreedBlock {
    image: Arc<Block>,
    batches: DirtyBatches,
}

/// Where the last searches in a group ended, relative to its start.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SearchCursor {
    pub(crate) data: u64,
    pub(crate) metadata: u64,
}

/// A metadata block in the cache.
#[derive(Clone, Debug)]
pub struct CachedBlock {
    /// The newest image of the block.
    pub image: Arc<Block>,
    /// Kind in the header of the block.
    pub kind: Kind,
    /// The lock that protects the block. The block is dropped when this lock is lost.
    pub lock: Name,
    /// `None` if the block is clean.
    pub dirty: Option<DirtyBatches>,
    /// Set for a tree node that other versions may read from here.
    pub(super) inheritance: Option<Inheritance>,
    /// Tick of the last use, for eviction.
    used: u64,
    /// The tick under which a clean block is in `MetadataCache::by_use`.
    listed: u64,
}

impl CachedBlock {
    fn inode(&self) -> Option<&Inode> {
        self.image.view(HEADER_BYTES).filter(|_| self.kind == Kind::Inode)
    }
}

/// The version that has found a cached node in the inherited part of its tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Inheritance {
    pub(super) ino: Ino,
    pub(super) generation: u64,
    /// Rises with every new origin, even one that has the inode number of an earlier origin.
    pub(super) birth: u32,
    pub(super) origin: Ino,
}

/// A dirty block, as it must be written to its home block.
#[derive(Clone, Debug)]
pub struct DirtyBlock {
    /// Address of the home block.
    pub block: BlockNo,
    /// The newest image.
    pub image: Arc<Block>,
    /// Journal batch that contains the image.
    pub sequence: Sequence,
}

/// A run of free blocks that must not be allocated yet: the freeing transaction is not durable (rule R9), or the run is
/// being discarded, zeroed or filled.
#[derive(Clone, Copy, Debug)]
pub struct PendingFree {
    /// Length in blocks.
    pub len: u64,
    /// Journal batch of the freeing transaction. `MAX` while the run is being zeroed or filled.
    pub sequence: Sequence,
    /// A discard of the run is in flight.
    pub discarding: bool,
}

/// The metadata cache. It is behind one mutex; no thread waits or does I/O while it holds that mutex.
#[derive(Default)]
pub struct MetadataCache {
    blocks: HashMap<BlockNo, CachedBlock>,
    by_lock: HashMap<Name, BTreeSet<BlockNo>>,
    dirty: BTreeSet<BlockNo>,
    /// The clean blocks by the tick of a past use. Only the eviction moves a block to its last use, so a hit costs nothing here.
    by_use: BTreeSet<(u64, BlockNo)>,
    /// Runs that are free but not usable yet, by their first block.
    pub pending_free: BTreeMap<BlockNo, PendingFree>,
    pub(crate) discards: DiscardBacklog,
    /// The number of blocks above which clean ones are evicted.
    pub(crate) max_blocks: usize,
    /// What this host knows about free space in all groups.
    pub hints: Hints,
    /// The group in which this host allocates first.
    pub home_group: u64,
    /// Free segments that this host has zeroed on the LUN and not used since: first block and group.
    pub zeroed: BTreeMap<BlockNo, u64>,
    /// For each group: where the last search for data and for metadata ended. The next search starts there.
    pub(crate) cursor: BTreeMap<u64, SearchCursor>,
    /// Blocks that were freed while dirty. They are still written back once. Otherwise the journal would contain images newer than the home
    /// blocks after another host has acquired the lock of the group, and a replay could overwrite the blocks of that host (the lemma in
    /// `docs/internals/recovery.md`).
    freed_dirty: BTreeMap<BlockNo, FreedBlock>,
    /// Overrides the size from which a file counts as an image for undelete. The files of the simulator are tiny.
    pub(crate) min_image_bytes: Option<u64>,
    /// The name of this host, if deleted images are retained.
    pub(crate) retaining_host: Option<String>,
    pub(crate) name_hints: super::name_hints::NameHints,
    /// The LUN may be thin-provisioned, so the first metadata segment of a group is written before the group is used.
    pub(crate) provisions_groups: bool,
    /// The LUN is full, so the current transaction can use neither a new metadata segment nor a group that was never used.
    pub(crate) is_lun_full: bool,
    pub(crate) disabled: DisabledRules,
    /// Only a mount with a mirror keeps it.
    pub(crate) attribute_history: Option<AttributeHistory>,
    /// Transactions leave the times of these inodes alone, because they repeat earlier writes (`file/mirror/redo.rs`).
    pub(crate) inodes_keeping_times: BTreeSet<Ino>,
    /// Start times of the reads in flight, in `moment`.
    fetching: BTreeSet<u64>,
    /// Blocks evicted while a read was in flight, with the time. An older read must not restore them.
    evicted: HashMap<BlockNo, u64>,
    /// Logical time of reads and evictions.
    moment: u64,
    /// How many blocks were read from the LUN.
    pub blocks_read: u64,
    /// How many blocks were dropped for lack of memory.
    pub(crate) blocks_evicted: u64,
    tick: u64,
}

/// Whether the write-back thread must run now instead of at its next period. Creating files can add tens of MiB in one second.
pub(crate) fn needs_writeback(meta: &MetadataCache) -> bool {
    let (cached, dirty) = meta.counts();
    dirty > MAX_DIRTY_BLOCKS || cached > meta.max_blocks + meta.max_blocks / 8
}

/// A read of a metadata block that is in flight. Pass it to [`MetadataCache::fetch_end`].
#[must_use]
pub struct Fetching(u64);

impl MetadataCache {
    /// An empty cache for a volume with `groups` groups. This host allocates in `home_group` first.
    pub fn new(home_group: u64, groups: u64) -> Self {
        Self { home_group, hints: Hints::of(groups), max_blocks: CacheBudget::default().metadata_blocks(), ..Self::default() }
    }

    /// The cached block. Counts as a use.
    pub fn get(&mut self, block: BlockNo) -> Option<&CachedBlock> {
        self.tick += 1;
        let tick = self.tick;
        let c = self.blocks.get_mut(&block)?;
        c.used = tick;
        Some(c)
    }

    /// The cached block. Does not count as a use.
    pub(super) fn peek(&self, block: BlockNo) -> Option<&CachedBlock> {
        self.blocks.get(&block)
    }

    pub(super) fn set_inheritance(&mut self, block: BlockNo, inheritance: Inheritance) {
        if let Some(cached) = self.blocks.get_mut(&block) {
            cached.inheritance = Some(inheritance);
        }
    }

    /// Number of cached blocks, and number of dirty blocks (freed dirty blocks included).
    pub fn counts(&self) -> (usize, usize) {
        (self.blocks.len(), self.dirty.len() + self.freed_dirty.len())
    }

    /// Call this before a block is read from the LUN without the mutex.
    pub fn fetch_begin(&mut self) -> Fetching {
        self.moment += 1;
        self.blocks_read += 1;
        self.fetching.insert(self.moment);
        Fetching(self.moment)
    }

    /// Stores a block that was read from the LUN; `read` is `None` if the read failed.
    ///
    /// Returns `true` if the cache already has this block, or evicted it during the read. The result of the read is
    /// then dropped, because it may be old or half written: this host may have written the block back at that moment.
    /// The caller ignores errors of such a read and restarts the operation.
    pub fn fetch_end(&mut self, fetch: Fetching, block: BlockNo, lock: Name, read: Option<(Arc<Block>, Kind)>) -> bool {
        let Fetching(began) = fetch;
        self.fetching.remove(&began);
        let is_cached = self.blocks.get(&block).is_some_and(|c| c.lock == lock || c.dirty.is_some());
        let overtaken = is_cached || self.evicted.get(&block).is_some_and(|at| *at >= began);
        if let Some((image, kind)) = read
            && !overtaken
        {
            self.insert(block, CachedBlock { image, kind, lock, dirty: None, inheritance: None, used: self.tick, listed: self.tick });
        }
        // Evictions before the start of the oldest read in flight matter to no read. Do not wait until no read is in
        // flight: with many threads that never happens.
        match self.fetching.first() {
            None => self.evicted.clear(),
            Some(&oldest) if oldest > began => self.evicted.retain(|_, at| *at >= oldest),
            Some(_) => {}
        }
        overtaken
    }

    fn insert(&mut self, block: BlockNo, c: CachedBlock) {
        self.by_lock.entry(c.lock).or_default().insert(block);
        if c.kind == Kind::AgHeader {
            self.hints.update_from_header(&c.image, c.dirty.is_some());
            self.hints.note_cached(c.image.header().owner, true);
        }
        if let Some(old) = self.blocks.insert(block, c.clone()) {
            self.by_use.remove(&(old.listed, block));
            if old.lock != c.lock {
                self.remove_from_lock(&old.lock, block);
            }
        }
        if c.dirty.is_some() {
            self.dirty.insert(block);
        } else {
            self.by_use.insert((c.listed, block));
        }
    }

    fn remove_from_lock(&mut self, lock: &Name, block: BlockNo) {
        if let Some(set) = self.by_lock.get_mut(lock) {
            set.remove(&block);
            if set.is_empty() {
                self.by_lock.remove(lock);
            }
        }
    }

    /// Stores the new image from a transaction. The image is in journal batch `sequence`, for which an fsync must wait if `is_awaited`.
    pub fn update(&mut self, block: BlockNo, image: Arc<Block>, kind: Kind, lock: Name, sequence: Sequence, is_awaited: bool) {
        if let Some(history) = &mut self.attribute_history
            && let Some(old) = self.blocks.get(&block).and_then(CachedBlock::inode)
        {
            history.note_change(block, old, sequence);
        }
        self.tick += 1;
        let freed = self.freed_dirty.remove(&block).map(|freed| freed.batches.first);
        let dirty = self.blocks.get(&block).and_then(|c| c.dirty);
        let first = dirty.map(|batches| batches.first).or(freed).unwrap_or(sequence);
        let awaited = if is_awaited { sequence } else { dirty.map_or(0, |batches| batches.awaited) };
        self.insert(
            block,
            CachedBlock {
                image,
                kind,
                lock,
                dirty: Some(DirtyBatches { first, last: sequence, awaited }),
                inheritance: None,
                used: self.tick,
                listed: self.tick,
            },
        );
    }

    /// The attributes that a cached inode can have if a crash undoes the next transaction. `None` on a mount without a mirror.
    pub(crate) fn attributes_after_crash(&self, ino: Ino) -> Option<[Attributes; 3]> {
        let history = self.attribute_history.as_ref()?;
        Some(history.possible_after_crash(ino, Attributes::of(self.blocks.get(&ino)?.inode()?)))
    }

    fn dirty_block(&self, block: BlockNo) -> Option<DirtyBlock> {
        let c = self.blocks.get(&block)?;
        c.dirty.map(|batches| DirtyBlock { block, image: Arc::clone(&c.image), sequence: batches.last })
    }

    /// Returns the dirty blocks of a lock in address order.
    pub fn dirty_blocks(&self, lock: &Name) -> Vec<DirtyBlock> {
        self.dirty_addresses(lock).filter_map(|b| self.dirty_block(*b)).collect()
    }

    /// Those at these addresses that are still dirty.
    pub fn dirty_among(&self, addresses: &[BlockNo]) -> Vec<DirtyBlock> {
        addresses.iter().filter(|block| self.dirty.contains(block)).filter_map(|block| self.dirty_block(*block)).collect()
    }

    /// The number of dirty blocks under a lock, up to `limit`.
    pub fn count_dirty(&self, lock: &Name, limit: usize) -> usize {
        self.dirty_addresses(lock).take(limit).count()
    }

    /// Every fsync asks for these, so the cost must not grow with the clean part of a large extent tree.
    fn dirty_addresses(&self, lock: &Name) -> impl Iterator<Item = &BlockNo> {
        self.by_lock.get(lock).into_iter().flat_map(|blocks| blocks.intersection(&self.dirty))
    }

    /// Returns the first `max_count` dirty blocks in a range of addresses, freed dirty blocks included.
    pub fn dirty_in(&self, range: Range<BlockNo>, max_count: usize) -> Vec<DirtyBlock> {
        let freed = self.freed_dirty.range(range.clone()).take(max_count);
        let freed =
            freed.map(|(b, FreedBlock { image, batches })| DirtyBlock { block: *b, image: Arc::clone(image), sequence: batches.last });
        let mut all: Vec<_> = self.dirty.range(range).filter_map(|b| self.dirty_block(*b)).take(max_count).chain(freed).collect();
        all.sort_unstable_by_key(|d| d.block);
        all.truncate(max_count);
        all
    }

    /// Adds up to `max_count` other dirty blocks whose journal batch is `durable` or older, nearest addresses first. Adds none for which the
    /// blocks would form more than `max_runs` runs of adjacent blocks. `chosen` is in address order, before and after.
    pub fn add_neighbours(&self, chosen: &mut Vec<DirtyBlock>, durable: Sequence, max_count: usize, max_runs: usize) {
        let Some(at) = chosen.first().map(|d| d.block).filter(|_| max_count > 0) else { return };
        let mut taken: BTreeSet<BlockNo> = chosen.iter().map(|d| d.block).collect();
        let mut runs = taken.iter().filter(|b| !taken.contains(&(*b + 1))).count();
        let near = |b: &BlockNo| self.dirty_block(*b).filter(|d| d.sequence <= durable);
        let below = self.dirty.range(..at).rev().filter_map(near).take(max_count);
        let mut all: Vec<_> = below.chain(self.dirty.range(at..).filter_map(near).take(max_count)).collect();
        all.sort_unstable_by_key(|d| d.block.abs_diff(at));
        let own = chosen.len();
        let max_runs = max_runs.max(runs);
        for d in all {
            let joined = [d.block.checked_sub(1), d.block.checked_add(1)].into_iter().flatten().filter(|b| taken.contains(b)).count();
            if chosen.len() - own < max_count && runs + 1 - joined <= max_runs && taken.insert(d.block) {
                runs = runs + 1 - joined;
                chosen.push(d);
            }
        }
        chosen.sort_unstable_by_key(|d| d.block);
    }

    /// The newest journal batch that changed a block of `lock` and is not written back yet.
    pub fn last_change(&self, lock: &Name) -> Option<Sequence> {
        self.dirty_addresses(lock).filter_map(|b| self.blocks.get(b)?.dirty.map(|batches| batches.last)).max()
    }

    /// Like [`Self::last_change`], without the transactions of unacknowledged writes.
    pub fn last_awaited_change(&self, lock: &Name) -> Option<Sequence> {
        self.dirty_addresses(lock).filter_map(|b| self.blocks.get(b)?.dirty.map(|batches| batches.awaited)).max()
    }

    /// The home block now contains `image`, from journal batch `sequence`. If the cache has a newer image, the block
    /// stays dirty from that batch on: a later image, in that batch or a newer one, exists only in the journal.
    pub fn mark_written_back(&mut self, block: BlockNo, image: &Arc<Block>, sequence: Sequence) {
        if self.freed_dirty.get(&block).is_some_and(|freed| Arc::ptr_eq(&freed.image, image)) {
            self.freed_dirty.remove(&block);
        }
        if let Some(c) = self.blocks.get_mut(&block)
            && let Some(batches) = c.dirty
        {
            if Arc::ptr_eq(&c.image, image) {
                c.dirty = None;
                self.by_use.insert((c.listed, block));
                self.dirty.remove(&block);
                if c.kind == Kind::AgHeader {
                    self.hints.note_written_back(image);
                }
            } else {
                c.dirty = Some(DirtyBatches { first: sequence, ..batches });
            }
        }
    }

    /// See [`crate::volume::Volume::forget_older_batches`].
    #[cfg(feature = "fault-injection")]
    pub(crate) fn forget_older_batches(&mut self) {
        self.blocks.values_mut().filter_map(|c| c.dirty.as_mut()).for_each(|batches| batches.first = batches.last);
    }

    /// Drops a freed metadata block from the cache. If it is dirty, it is still written back once.
    pub fn drop_freed(&mut self, block: BlockNo) {
        let Some(c) = self.blocks.get(&block).cloned() else { return };
        if let Some(batches) = c.dirty {
            self.freed_dirty.insert(block, FreedBlock { image: c.image.clone(), batches });
        }
        self.remove_from_lock(&c.lock, block);
        self.drop_block(block);
    }

    /// The oldest journal batch with an image that is not written back yet.
    pub fn oldest_dirty(&self) -> Option<Sequence> {
        let freed = self.freed_dirty.values().map(|freed| freed.batches.first).min();
        let block = self.oldest_block();
        freed.into_iter().chain(block).min()
    }

    fn oldest_block(&self) -> Option<Sequence> {
        self.dirty.iter().filter_map(|b| self.blocks.get(b)?.dirty.map(|batches| batches.first)).min()
    }

    /// Drops all blocks of a lock that this host loses. They must be clean, unless the host withdraws.
    pub fn invalidate_lock(&mut self, lock: &Name) {
        if let Some((Class::Group, ag)) = lock_names::split(lock) {
            self.zeroed.retain(|_, g| *g != ag);
            self.hints.note_lock_lost(ag);
        }
        for b in self.by_lock.remove(lock).into_iter().flatten() {
            self.drop_block(b);
        }
    }

    /// Drops the clean blocks of a lock.
    pub(crate) fn drop_clean(&mut self, lock: &Name) {
        self.drop_clean_except(lock, None);
    }

    /// Drops the clean blocks of a lock, except those of one kind.
    pub(crate) fn drop_clean_except(&mut self, lock: &Name, kept: Option<Kind>) {
        let all: Vec<BlockNo> = self.by_lock.get(lock).into_iter().flatten().copied().collect();
        for b in all {
            if self.blocks.get(&b).is_some_and(|c| c.dirty.is_none() && Some(c.kind) != kept) {
                self.remove_from_lock(lock, b);
                self.drop_block(b);
            }
        }
    }

    /// The cached blocks of the files that `is_wanted` selects.
    pub(crate) fn blocks_of_files(&self, is_wanted: impl Fn(Ino) -> bool) -> Vec<BlockNo> {
        let has_wanted_owner = |lock: &Name| matches!(lock_names::split(lock), Some((Class::Inode, ino)) if is_wanted(ino));
        self.by_lock.iter().filter(|(lock, _)| has_wanted_owner(lock)).flat_map(|(_, blocks)| blocks).copied().collect()
    }

    /// Drops those of the blocks that are clean nodes of an extent tree.
    pub(crate) fn drop_tree_nodes(&mut self, blocks: &[BlockNo]) {
        for &block in blocks {
            if let Some(&CachedBlock { kind: Kind::ExtentNode, dirty: None, lock, .. }) = self.blocks.get(&block) {
                self.remove_from_lock(&lock, block);
                self.drop_block(block);
            }
        }
    }

    fn drop_block(&mut self, b: BlockNo) {
        if let Some(cached) = self.blocks.remove(&b) {
            self.by_use.remove(&(cached.listed, b));
            if cached.kind == Kind::AgHeader {
                self.hints.note_cached(cached.image.header().owner, false);
            }
        }
        self.dirty.remove(&b);
        if !self.fetching.is_empty() {
            self.moment += 1;
            self.evicted.insert(b, self.moment);
        }
    }

    /// If more than `limit` blocks are cached, the number to which an eviction should reduce them.
    pub(crate) fn eviction_target(&self, limit: usize) -> Option<usize> {
        (self.blocks.len() > limit).then_some(limit - limit / 4)
    }

    /// The tick of the latest use of any block.
    pub(crate) fn last_use(&self) -> u64 {
        self.tick
    }

    /// Evicts some of the least recently used clean blocks, but none that was used after the tick `used_until`. Returns whether another step
    /// can bring the cache closer to `target` blocks.
    pub(crate) fn evict_some(&mut self, target: usize, used_until: u64) -> bool {
        for _ in 0..BLOCKS_PER_EVICTION {
            let oldest = self.by_use.first().filter(|(listed, _)| *listed <= used_until && self.blocks.len() > target);
            let Some(&(listed, block)) = oldest else { return false };
            self.by_use.pop_first();
            let Some(cached) = self.blocks.get_mut(&block).filter(|cached| cached.dirty.is_none()) else { continue };
            if cached.used > listed {
                cached.listed = cached.used;
                self.by_use.insert((cached.used, block));
            } else {
                let lock = cached.lock;
                self.blocks_evicted += 1;
                self.remove_from_lock(&lock, block);
                self.drop_block(block);
            }
        }
        true
    }

    /// Runs all steps of an eviction.
    #[cfg(test)]
    pub(crate) fn evict(&mut self, limit: usize) {
        let Some(target) = self.eviction_target(limit) else { return };
        while self.evict_some(target, self.tick) {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_goes_in_short_steps_and_spares_dirty_and_recently_used_blocks() {
        let mut meta = MetadataCache::new(0, 0);
        let image = Arc::new(Block::zeroed());
        (0..1000).for_each(|block| meta.update(block, Arc::clone(&image), Kind::ExtentNode, lock_names::inode(7), 1, true));
        (1..1000).for_each(|block| meta.mark_written_back(block, &image, 1));
        meta.get(500);
        assert!(meta.evict_some(3, meta.last_use()));
        assert_eq!(meta.counts(), (1000 - BLOCKS_PER_EVICTION, 1));
        meta.evict(4);
        assert_eq!(meta.blocks_of_files(|_| true), [0, 500, 999]);
        meta.invalidate_lock(&lock_names::inode(7));
        assert!(meta.by_use.is_empty());
    }

    #[test]
    fn images_newer_than_the_home_block_keep_their_batches_in_the_journal() {
        let (mut meta, lock) = (MetadataCache::new(0, 0), lock_names::inode(7));
        let images: Vec<_> = (0..3).map(|_| Arc::new(Block::zeroed())).collect();
        for (image, sequence) in images.iter().zip(1..) {
            meta.update(7, Arc::clone(image), Kind::Inode, lock, sequence, true);
        }
        meta.mark_written_back(7, &images[0], 1);
        // Batch 2 may be durable, and its image is not written back.
        assert!(meta.oldest_dirty().is_some_and(|oldest| oldest <= 2), "{:?}", meta.oldest_dirty());
        meta.mark_written_back(7, &images[2], 3);
        assert_eq!(meta.oldest_dirty(), None);
    }

    /// With many threads some read is always in flight. A block that was evicted
    /// during an older read must still be readable. Otherwise the threads read the same blocks again and again, without
    /// end.
    #[test]
    fn an_evicted_block_can_be_read_again_while_other_reads_are_in_flight() {
        let (mut meta, lock) = (MetadataCache::new(0, 0), lock_names::group(2));
        let read = || Some((Arc::new(Block::zeroed()), Kind::AgBitmap));
        let mut other = meta.fetch_begin();
        let first = meta.fetch_begin();
        meta.fetch_end(first, 7, lock, read());
        assert!(meta.get(7).is_some());
        let stale = meta.fetch_begin();
        meta.invalidate_lock(&lock);
        for n in 0..100 {
            let next = meta.fetch_begin();
            meta.fetch_end(other, 1000 + n, lock, None);
            other = next;
            assert!(meta.evicted.len() <= 1, "the list does not grow");
        }
        meta.fetch_end(stale, 7, lock, read());
        assert!(meta.get(7).is_none(), "the read started before the eviction: the block may be old");
        let again = meta.fetch_begin();
        meta.fetch_end(again, 7, lock, read());
        assert!(meta.get(7).is_some(), "the read started after the eviction");
        meta.fetch_end(other, 9, lock, None);
        assert!(meta.evicted.is_empty() && meta.fetching.is_empty());
    }
}
