//! Keeps the caches of a mount within their budget, and reports what they use.
//!
//! Invariant: eviction holds the metadata mutex only for short steps, however large the cache is.

use super::Fs;
use super::miss_trend::Sample;
use crate::metadata::budget::{BYTES_PER_BLOCK, CacheBudget, CacheUse};
use crate::metadata::cache::BLOCKS_PER_EVICTION;
use luna_format::Ino;
use parking_lot::MutexGuard;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

impl Fs {
    /// Limits the memory of the caches. The next background round evicts what no longer fits. The share of the write buffers stays as the
    /// first call has set it.
    pub fn set_cache_budget(&self, budget: CacheBudget) {
        *self.cache_budget.lock() = budget;
        let _ = self.io.copies.budget.set(budget);
        self.inodes.extents.max_bytes.store(budget.extent_bytes(), Relaxed);
        self.volume.meta.lock().max_blocks = budget.metadata_blocks();
        #[cfg(feature = "fault-injection")]
        if std::env::var_os("LUNA_TINY_CACHES").is_some() {
            self.use_tiny_caches();
        }
    }

    /// Makes the small files of a test miss the caches as often as large, old images do.
    #[cfg(feature = "fault-injection")]
    pub fn use_tiny_caches(&self) {
        self.limit_extent_cache(512);
        self.volume.meta.lock().max_blocks = 8;
    }

    /// Makes the extent cache so small that the tiny files of a test overflow it.
    #[cfg(any(test, feature = "fault-injection"))]
    pub fn limit_extent_cache(&self, bytes: usize) {
        self.inodes.extents.max_bytes.store(bytes, Relaxed);
    }

    /// How much memory the caches use, and how well that suffices.
    pub fn cache_use(&self) -> CacheUse {
        let (metadata_blocks, _) = self.volume.meta_counts();
        let budget_bytes = self.cache_budget.lock().bytes();
        let extents = &self.inodes.extents;
        CacheUse {
            budget_bytes,
            extent_bytes: extents.used_bytes.load(Relaxed) as u64,
            metadata_bytes: metadata_blocks as u64 * BYTES_PER_BLOCK,
            write_copy_bytes: self.io.copies.used_bytes() as u64,
            misses: extents.misses.load(Relaxed),
            evictions: extents.evictions.load(Relaxed),
            lasting_miss_percent: self.miss_trends.lock().lasting_percent(),
        }
    }

    /// The work of a background round. `now` is the time since the mount.
    pub(super) fn trim_caches(&self, now: Duration) {
        let CacheUse { misses, evictions, .. } = self.cache_use();
        let transfers = self.counters.fast.load(Relaxed) + self.counters.slow.load(Relaxed);
        let leaf_misses = self.counters.leaf_misses.load(Relaxed);
        let evicted_blocks = self.volume.meta.lock().blocks_evicted;
        let mut trends = self.miss_trends.lock();
        trends.extents.observe(Sample { time: now, transfers, misses, evictions });
        trends.leaves.observe(Sample { time: now, transfers, misses: leaf_misses, evictions: evicted_blocks });
        drop(trends);
        self.inodes.trim_extent_caches();

        let mut meta = self.volume.meta.lock();
        let Some(target) = meta.eviction_target(meta.max_blocks) else { return };
        // Other threads can add blocks between the steps, and must not keep this one from its write-back.
        let used_until = meta.last_use();
        while meta.evict_some(target, used_until) {
            MutexGuard::bump(&mut meta);
        }
    }

    /// Drops the extent trees of closed files from a well-filled cache, so that their memory returns to the host.
    pub(super) fn drop_unused_trees(&self) {
        let in_use: BTreeSet<Ino> = self.inodes.all().iter().map(|inode| inode.ino).collect();
        let base_blocks = self.cache_budget.lock().grown_to(0).metadata_blocks();
        let mut meta = self.volume.meta.lock();
        let (cached, _) = meta.counts();
        if cached <= meta.max_blocks.min(base_blocks) / 4 {
            return;
        }
        for blocks in meta.blocks_of_files(|ino| !in_use.contains(&ino)).chunks(BLOCKS_PER_EVICTION) {
            meta.drop_tree_nodes(blocks);
            MutexGuard::bump(&mut meta);
        }
    }
}
