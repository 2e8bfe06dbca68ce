//! The I/O on both sides of a fence: the victim's deep queue of writes, and the markers that the fencing host writes over them.
//!
//! A marker stands for the first write of a recovery, so a lost marker is lost data.
//!
//! Invariant: markers are written only after Luna regards the fence as complete, which includes its wait for writes that were not aborted.
//! An honest LUN may overwrite an earlier marker.

use crate::error::{CertifyError, Result};
use crate::host::{Host, read};
use crate::layout::Region;
use crate::sealed::BLOCK;
use luna_lun::{AlignedBuf, Disk, Durability};
use parking_lot::Mutex;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// Small writes follow each other closely, so they reveal a fence that takes effect only slightly late.
const SMALL_WRITERS: usize = 24;
const SMALL_WRITE_BYTES: usize = 16 << 10;
/// Large writes linger in the array, because they exceed the immediate data that iSCSI and NVMe send with a command.
const LARGE_WRITERS: usize = 8;
const LARGE_WRITE_BYTES: usize = 512 << 10;
pub(super) const WRITERS: usize = SMALL_WRITERS + LARGE_WRITERS;
const AREA_BYTES: usize = SMALL_WRITERS * SMALL_WRITE_BYTES + LARGE_WRITERS * LARGE_WRITE_BYTES;
const START_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The range of each writer in the area that begins at `start`.
fn ranges(start: u64) -> impl Iterator<Item = Region> {
    let row = |first: u64, count: usize, len: usize| (0..count).map(move |index| Region { at: first + (index * len) as u64, len });
    let first_large = start + (SMALL_WRITERS * SMALL_WRITE_BYTES) as u64;
    row(start, SMALL_WRITERS, SMALL_WRITE_BYTES).chain(row(first_large, LARGE_WRITERS, LARGE_WRITE_BYTES))
}

/// The victim's writers, each of which overwrites its own range again and again.
#[derive(Default)]
pub(super) struct Writers {
    /// How many of them have completed a write.
    running: AtomicUsize,
    was_rejected: AtomicBool,
    slowest_rejection: Mutex<Duration>,
    is_over: AtomicBool,
}

impl Writers {
    /// Writes while `wait` runs. No write is in flight when this returns.
    pub(super) fn run<T>(&self, disk: &dyn Disk, start: u64, wait: impl FnOnce() -> T) -> T {
        std::thread::scope(|scope| {
            for range in ranges(start) {
                scope.spawn(move || {
                    // The first range is written last, so a change there tells the fencing host that the queue is full.
                    while range.at == start && self.running.load(SeqCst) < WRITERS - 1 && !self.is_over() {
                        std::thread::sleep(POLL_INTERVAL);
                    }
                    self.keep_writing(disk, range);
                });
            }
            let result = wait();
            self.is_over.store(true, SeqCst);
            result
        })
    }

    fn keep_writing(&self, disk: &dyn Disk, range: Region) {
        let mut data = random_data(range.len);
        let mut has_written = false;
        while !self.is_over() {
            data.bytes_mut().as_chunks_mut::<BLOCK>().0.iter_mut().for_each(|block| fastrand::fill(&mut block[..8]));
            let begun = Instant::now();
            if disk.write_at(data.bytes(), range.at, Durability::Plain).is_err() {
                self.note_rejection(begun.elapsed());
                self.was_rejected.fetch_or(has_written, SeqCst);
                std::thread::sleep(RETRY_DELAY);
            } else if !has_written {
                has_written = true;
                self.running.fetch_add(1, SeqCst);
            }
        }
    }

    fn note_rejection(&self, took: Duration) {
        let mut slowest = self.slowest_rejection.lock();
        *slowest = took.max(*slowest);
    }

    /// The longest time that a writer has waited for an error.
    pub(super) fn slowest_rejection(&self) -> Duration {
        *self.slowest_rejection.lock()
    }

    pub(super) fn is_over(&self) -> bool {
        self.is_over.load(SeqCst)
    }

    /// Whether a running writer got an error. If none did, the fence has not met any write.
    pub(super) fn was_rejected(&self) -> bool {
        self.was_rejected.load(SeqCst)
    }
}

fn random_data(len: usize) -> AlignedBuf {
    let mut data = AlignedBuf::new(len);
    fastrand::fill(data.bytes_mut());
    data
}

/// Returns just after a write of the victim has arrived, at a time when all its writers are running.
pub(super) fn wait_for_writers(host: &Host<'_>, start: u64) -> Result<()> {
    let disk = host.disk();
    let begun = Instant::now();
    let mut last = read(&*disk, start, BLOCK)?;
    let mut changes = 0;
    while changes < 2 {
        host.control.sleep(POLL_INTERVAL)?;
        let now = read(&*disk, start, BLOCK)?;
        changes += u32::from(now != last);
        last = now;
        if begun.elapsed() > START_TIMEOUT {
            return Err(CertifyError::NoVictimWrites);
        }
    }
    Ok(())
}

/// The markers of one fence.
pub(super) struct Markers {
    start: u64,
    marker: AlignedBuf,
    /// The whole area just after the markers were written. It reveals a late write of which only a part arrives.
    baseline: Vec<u8>,
}

/// The evidence that the victim's data has changed the LUN after a fence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LateWrite {
    pub(super) lost_markers: usize,
}

/// A marker is the last block of its range, which a write in progress reaches last.
fn marker_offsets(start: u64) -> impl Iterator<Item = u64> {
    ranges(start).map(|range| range.at + (range.len - BLOCK) as u64)
}

impl Markers {
    /// Runs `fence`, and writes all markers concurrently if it returns true. Their threads are started first, to lose no time afterwards.
    pub(super) fn write_after(disk: &dyn Disk, start: u64, fence: impl FnOnce() -> Result<bool>) -> Result<Option<Self>> {
        let marker = random_data(BLOCK);
        let data = marker.bytes();
        let may_write = OnceLock::<bool>::new();
        let write = |at| if *may_write.wait() { disk.write_at(data, at, Durability::Plain) } else { Ok(()) };
        let is_fenced = std::thread::scope(|scope| {
            let threads: Vec<_> = marker_offsets(start).map(|at| scope.spawn(move || write(at))).collect();
            let is_fenced = fence();
            may_write.get_or_init(|| matches!(is_fenced, Ok(true)));
            for thread in threads {
                thread.join().map_err(|_| CertifyError::NoResult)??;
            }
            is_fenced
        })?;
        Ok(if is_fenced { Some(Self { start, marker, baseline: read(disk, start, AREA_BYTES)? }) } else { None })
    }

    /// Call this after the victim's last write has completed.
    pub(super) fn find_late_write(&self, disk: &dyn Disk) -> Result<Option<LateWrite>> {
        let area = read(disk, self.start, AREA_BYTES)?;
        let lost_markers = marker_offsets(0).filter(|at| !area[*at as usize..].starts_with(self.marker.bytes())).count();
        Ok((lost_markers > 0 || area != self.baseline).then_some(LateWrite { lost_markers }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_lun::memory::MemoryDisk;

    #[test]
    fn a_late_write_is_found_in_every_range_and_between_the_markers() -> Result<()> {
        let disk = MemoryDisk::new(8 << 20);
        let start = 1 << 20;
        for (late, lost_markers) in ranges(start).map(|range| (range, 1)).chain([(Region::block(start), 0)]) {
            let write = || disk.write_at(random_data(late.len).bytes(), late.at, Durability::Plain);
            let markers = Markers::write_after(&disk, start, || Ok(write().is_ok()))?.expect("fenced");
            assert_eq!(markers.find_late_write(&disk)?, None, "a write during the fence is not late");
            write()?;
            assert_eq!(markers.find_late_write(&disk)?, Some(LateWrite { lost_markers }));
        }
        Ok(())
    }

    #[test]
    fn a_victim_with_a_failing_writer_never_appears_ready() -> Result<()> {
        let disk = MemoryDisk::new((AREA_BYTES - BLOCK) as u64);
        let writers = Writers::default();
        writers.run(&disk, 0, || {
            while writers.running.load(SeqCst) < WRITERS - 2 {
                std::thread::sleep(POLL_INTERVAL);
            }
            std::thread::sleep(RETRY_DELAY);
        });
        assert!(read(&disk, 0, BLOCK)? == [0; BLOCK] && !writers.was_rejected());
        Ok(())
    }
}
