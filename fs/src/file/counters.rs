//! Counters of the data path.

use std::sync::atomic::AtomicU64;

/// Counters of the data path, since the mount.
#[derive(Debug, Default)]
pub struct Counters {
    /// Reads and writes that the calling thread submitted to the LUN directly.
    pub fast: AtomicU64,
    /// Writes that were buffered, because they extend a file or fill it in ascending order.
    pub buffered: AtomicU64,
    /// Leaves of extent trees that allocating writes had to wait for.
    pub leaf_misses: AtomicU64,
    /// Transfers that needed metadata or several requests, or waited for the I/O lock.
    pub slow: AtomicU64,
    /// Transfers that waited for a lock.
    pub parked: AtomicU64,
    /// How often the cached pages of a file were invalidated.
    pub revokes: AtomicU64,
    /// Invalidation passes. More than one per invalidation means that reads refilled the page cache meanwhile.
    pub passes: AtomicU64,
}
