//! Counts the reads and writes that this process answers in each region of an attached image. If the image has more extents than a direct
//! mapping can hold, these counts tell which extents to map.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// The bit of a counter that records a write. The other bits count.
const WRITTEN: u32 = 1 << 31;

/// One counter for each region of an image.
#[derive(Debug)]
pub struct RegionCounts {
    region_bytes: u64,
    counts_writes: bool,
    counters: Box<[AtomicU32]>,
}

/// What has happened in one region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegionCount {
    /// The I/Os that started in the region.
    pub ios: u32,
    /// Whether the region was written, even if writes do not count.
    pub was_written: bool,
}

impl RegionCounts {
    /// I/O beyond the last region is ignored. Writes count as I/Os only with `counts_writes`.
    pub fn new(regions: usize, region_bytes: u64, counts_writes: bool) -> Self {
        Self { region_bytes, counts_writes, counters: (0..regions).map(|_| AtomicU32::new(0)).collect() }
    }

    fn counter(&self, offset: u64) -> Option<&AtomicU32> {
        self.counters.get(offset.checked_div(self.region_bytes)? as usize)
    }

    /// Counts a read at this byte offset.
    pub fn note_read(&self, offset: u64) {
        if let Some(counter) = self.counter(offset) {
            counter.fetch_add(1, Relaxed);
        }
    }

    /// Counts a write at this byte offset.
    pub fn note_write(&self, offset: u64) {
        if let Some(counter) = self.counter(offset) {
            counter.fetch_add(self.counts_writes.into(), Relaxed);
            counter.fetch_or(WRITTEN, Relaxed);
        }
    }

    /// Yields the count of each region in order, and resets it.
    pub fn drain(&self) -> impl Iterator<Item = RegionCount> {
        self.counters.iter().map(|counter| {
            let value = counter.swap(0, Relaxed);
            RegionCount { ios: value & !WRITTEN, was_written: value & WRITTEN != 0 }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::usage::FileUsage;
    use std::sync::Arc;

    #[test]
    fn answered_ios_count_in_their_region_until_they_are_drained() {
        for counts_writes in [false, true] {
            let usage = FileUsage::new(Arc::default());
            let counts = Arc::new(RegionCounts::new(3, 8192, counts_writes));
            usage.count_regions(&counts);
            for offset in [0, 8191, 16384, 24576, u64::MAX] {
                usage.begin(offset).read(1, || ());
            }
            usage.begin(8192).write(1, || ());
            let expected = [(2, false), (u32::from(counts_writes), true), (1, false)];
            assert_eq!(counts.drain().collect::<Vec<_>>(), expected.map(|(ios, was_written)| RegionCount { ios, was_written }));
            assert!(counts.drain().all(|count| count == RegionCount::default()));
            assert_eq!(Arc::strong_count(&counts), 1, "the file must not keep the counters after the image is detached");
        }
    }
}
