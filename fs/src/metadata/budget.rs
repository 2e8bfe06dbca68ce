//! The memory that one mount may use for caches, and how it is divided.
//!
//! The shares are fixed. So a scan of many files cannot evict the extent maps of running VMs, and no cache depends on another for its limit.

/// A cached block is slightly larger than 4 KiB, so it takes the next size class of the allocator.
pub(crate) const BYTES_PER_BLOCK: u64 = 5120;
/// The blocks of a file are dropped under the metadata mutex when its lock leaves this host, so their number must stay moderate.
const MAX_EXTRA_METADATA_BYTES: u64 = 512 << 20;

/// The limit of the mount option `cache`. The default is automatic: it can grow with the memory of the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheBudget {
    base_bytes: u64,
    /// What an automatic budget has gained. `None`: the budget is fixed.
    extra_bytes: Option<u64>,
}

impl Default for CacheBudget {
    fn default() -> Self {
        Self { base_bytes: 128 << 20, extra_bytes: Some(0) }
    }
}

impl CacheBudget {
    /// Dirty metadata alone can take the share of a smaller budget.
    pub const MIN_BYTES: u64 = 64 << 20;

    /// A fixed budget. `None`: less than [`Self::MIN_BYTES`].
    pub fn new(bytes: u64) -> Option<Self> {
        (bytes >= Self::MIN_BYTES).then_some(Self { base_bytes: bytes, extra_bytes: None })
    }

    /// Whether [`Self::grown_to`] has an effect.
    pub fn is_automatic(self) -> bool {
        self.extra_bytes.is_some()
    }

    /// Gives an automatic budget this size, but at least its base.
    #[must_use]
    pub fn grown_to(self, bytes: u64) -> Self {
        Self { extra_bytes: self.extra_bytes.map(|_| bytes.saturating_sub(self.base_bytes)), ..self }
    }

    /// The whole budget.
    pub fn bytes(self) -> u64 {
        self.base_bytes + self.extra_bytes.unwrap_or(0)
    }

    /// Half of the base is for the extent maps of open files, and all growth that metadata does not take.
    pub(crate) fn extent_bytes(self) -> usize {
        (self.bytes() - self.base_bytes / 2 - self.extra_metadata_bytes()) as usize
    }

    /// A quarter of the base is for metadata blocks. They also get a part of the growth, because a copy-on-write needs its leaf of the tree.
    pub(crate) fn metadata_blocks(self) -> usize {
        ((self.base_bytes / 4 + self.extra_metadata_bytes()) / BYTES_PER_BLOCK) as usize
    }

    fn extra_metadata_bytes(self) -> u64 {
        (self.extra_bytes.unwrap_or(0) / 2).min(MAX_EXTRA_METADATA_BYTES)
    }

    /// An eighth of the base is for the data of writes in progress, and as much again for their unused buffers.
    pub(crate) fn write_copy_bytes(self) -> usize {
        (self.base_bytes / 8) as usize
    }
}

/// What the caches of a mount contain now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheUse {
    /// The limit for all of them.
    pub budget_bytes: u64,
    /// Extent maps of open files.
    pub extent_bytes: u64,
    /// Metadata blocks.
    pub metadata_bytes: u64,
    /// Large writes in progress, and unused buffers.
    pub write_copy_bytes: u64,
    /// How often random I/O did not find its extent in the cache.
    pub misses: u64,
    /// The leaves of extent maps that were dropped for lack of memory.
    pub evictions: u64,
    /// The share of the transfers that miss, if the cache has been too small for some minutes; otherwise 0.
    pub lasting_miss_percent: u64,
}

impl CacheUse {
    /// The memory of all caches.
    pub fn used_bytes(&self) -> u64 {
        self.extent_bytes + self.metadata_bytes + self.write_copy_bytes
    }
}
