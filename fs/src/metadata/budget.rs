//! The memory that one mount may use for caches, and how it is divided.
//!
//! The shares are fixed. So a scan of many files cannot evict the extent maps of running VMs, and no cache depends on another for its limit.

/// A cached block is slightly larger than 4 KiB, so it takes the next size class of the allocator.
const BYTES_PER_BLOCK: u64 = 5120;
/// A cached extent takes 32 bytes in a B-tree whose nodes are about half full.
const BYTES_PER_EXTENT: u64 = 64;

/// The limit of the mount option `cache`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheBudget {
    bytes: u64,
}

impl Default for CacheBudget {
    fn default() -> Self {
        Self { bytes: 128 << 20 }
    }
}

impl CacheBudget {
    /// Dirty metadata alone can take the share of a smaller budget.
    pub const MIN_BYTES: u64 = 64 << 20;

    /// `None`: less than [`Self::MIN_BYTES`].
    pub fn new(bytes: u64) -> Option<Self> {
        (bytes >= Self::MIN_BYTES).then_some(Self { bytes })
    }

    /// The whole budget.
    pub fn bytes(self) -> u64 {
        self.bytes
    }

    /// Half is for the extent maps of open files.
    pub(crate) fn extents(self) -> usize {
        (self.bytes / 2 / BYTES_PER_EXTENT) as usize
    }

    /// A quarter is for metadata blocks.
    pub(crate) fn metadata_blocks(self) -> usize {
        (self.bytes / 4 / BYTES_PER_BLOCK) as usize
    }

    /// An eighth is for the data of writes in progress, and as much again for their unused buffers.
    pub(crate) fn write_copy_bytes(self) -> usize {
        (self.bytes / 8) as usize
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
}

impl CacheUse {
    pub(crate) fn of(budget: CacheBudget, extents: usize, metadata_blocks: usize, write_copy_bytes: usize) -> Self {
        Self {
            budget_bytes: budget.bytes,
            extent_bytes: extents as u64 * BYTES_PER_EXTENT,
            metadata_bytes: metadata_blocks as u64 * BYTES_PER_BLOCK,
            write_copy_bytes: write_copy_bytes as u64,
        }
    }
}
