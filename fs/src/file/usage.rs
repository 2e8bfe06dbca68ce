//! I/O statistics, per file and in total, for `luna disks`, `luna top` and the metrics.
//!
//! Invariant: the data path only adds numbers, after it has sent the reply.

use crate::file::attach::region_counts::RegionCounts;
use luna_lun::latency::Latency;
use parking_lot::RwLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// Times of all transfers of this mount, from the request of the kernel to the reply.
#[derive(Debug, Default)]
pub struct TransferTimes {
    /// Reads.
    pub read: Latency,
    /// Writes.
    pub write: Latency,
}

/// Transfers of one kind.
#[derive(Debug, Default)]
struct Transfers {
    count: AtomicU64,
    bytes: AtomicU64,
    nanos: AtomicU64,
}

/// The transfers of a file since it was opened on this host.
#[derive(Debug)]
pub(crate) struct FileUsage {
    reads: Transfers,
    writes: Transfers,
    /// When the first of these writes ended, in milliseconds since 1970; 0: no write yet.
    pub(super) first_write_ms: AtomicU64,
    /// The reads and writes that have bypassed FUSE.
    bypassed: [Transfers; 2],
    times: Arc<TransferTimes>,
    /// Set only for an attached image whose direct mapping cannot hold all extents.
    region_counts: RwLock<Weak<RegionCounts>>,
    /// Spares all other files the lock of `region_counts`.
    has_region_counts: AtomicBool,
}

/// How much a host reads and writes a file that is open there. All numbers grow while the file is open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// The file.
    pub ino: luna_format::Ino,
    /// Tells it from earlier files with that number.
    pub generation: u64,
    /// Handles that may write.
    pub writers: u32,
    /// When the first write ended, in milliseconds since 1970; 0: no write yet.
    pub first_write_ms: u64,
    /// Number, bytes and total nanoseconds of reads.
    pub reads: [u64; 3],
    /// Number, bytes and total nanoseconds of writes.
    pub writes: [u64; 3],
    /// How many of these reads and writes have bypassed FUSE.
    pub bypassed: u64,
}

/// Measures one transfer.
pub(crate) struct TransferTimer {
    usage: Arc<FileUsage>,
    offset: u64,
    begun: Instant,
}

impl Transfers {
    fn add(&self, count: u64, bytes: u64, nanos: u64) {
        self.count.fetch_add(count, Relaxed);
        self.bytes.fetch_add(bytes, Relaxed);
        self.nanos.fetch_add(nanos, Relaxed);
    }

    fn sums_with(&self, other: &Self) -> [u64; 3] {
        [(&self.count, &other.count), (&self.bytes, &other.bytes), (&self.nanos, &other.nanos)]
            .map(|(a, b)| a.load(Relaxed) + b.load(Relaxed))
    }
}

impl FileUsage {
    pub(crate) fn new(times: Arc<TransferTimes>) -> Arc<Self> {
        let (reads, writes, bypassed) = Default::default();
        Arc::new(Self {
            reads,
            writes,
            first_write_ms: AtomicU64::new(0),
            bypassed,
            times,
            region_counts: RwLock::default(),
            has_region_counts: false.into(),
        })
    }

    /// Counts the transfers in `counts` too, as long as it exists.
    pub(super) fn count_regions(&self, counts: &Arc<RegionCounts>) {
        *self.region_counts.write() = Arc::downgrade(counts);
        self.has_region_counts.store(true, Relaxed);
    }

    fn region_counts(&self) -> Option<Arc<RegionCounts>> {
        if self.has_region_counts.load(Relaxed) { self.region_counts.read().upgrade() } else { None }
    }

    /// Number of reads and writes that the kernel has served itself.
    pub(super) fn bypassed(&self) -> u64 {
        self.bypassed.iter().map(|transfers| transfers.count.load(Relaxed)).sum()
    }

    /// Number of reads and writes that this process has answered.
    pub(crate) fn served(&self) -> u64 {
        self.reads.count.load(Relaxed) + self.writes.count.load(Relaxed)
    }

    /// Adds what the kernel has served itself: number, bytes and total nanoseconds.
    pub(super) fn add_bypassed(&self, reads: [u64; 3], writes: [u64; 3]) {
        for (to, [count, bytes, nanos]) in self.bypassed.iter().zip([reads, writes]) {
            to.add(count, bytes, nanos);
        }
        if writes[0] > 0 {
            self.note_write();
        }
    }

    fn note_write(&self) {
        if self.first_write_ms.load(Relaxed) == 0 {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            self.first_write_ms.store(now.as_millis() as u64, Relaxed);
        }
    }

    /// Whether this host has written the file since it was opened here.
    pub(crate) fn has_written(&self) -> bool {
        self.first_write_ms.load(Relaxed) != 0
    }

    /// Starts to measure a transfer at this byte offset.
    pub(crate) fn begin(self: &Arc<Self>, offset: u64) -> TransferTimer {
        TransferTimer { usage: Arc::clone(self), offset, begun: Instant::now() }
    }

    pub(crate) fn report(&self, ino: luna_format::Ino, generation: u64, writers: u32) -> DiskUsage {
        let first_write_ms = self.first_write_ms.load(Relaxed);
        DiskUsage {
            ino,
            generation,
            writers,
            first_write_ms,
            reads: self.reads.sums_with(&self.bypassed[0]),
            writes: self.writes.sums_with(&self.bypassed[1]),
            bypassed: self.bypassed(),
        }
    }
}

impl TransferTimer {
    /// Sends the reply of a read of `bytes` bytes with `reply`, and counts the read.
    pub(crate) fn read(self, bytes: usize, reply: impl FnOnce()) {
        let took = self.begun.elapsed();
        reply();
        self.usage.reads.add(1, bytes as u64, took.as_nanos() as u64);
        self.usage.times.read.note(took);
        if let Some(counts) = self.usage.region_counts() {
            counts.note_read(self.offset);
        }
    }

    /// Sends the reply of a write of `bytes` bytes with `reply`, and counts the write.
    pub(crate) fn write(self, bytes: u32, reply: impl FnOnce()) {
        let took = self.begun.elapsed();
        reply();
        self.usage.writes.add(1, bytes.into(), took.as_nanos() as u64);
        self.usage.times.write.note(took);
        self.usage.note_write();
        if let Some(counts) = self.usage.region_counts() {
            counts.note_write(self.offset);
        }
    }
}
