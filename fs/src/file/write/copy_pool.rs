//! Memory for the data of writes that outlive their FUSE request, and the back-pressure that limits it. One pool serves the whole mount.
//!
//! The kernel may need these writes to free memory, and the daemon's memory is locked. The allocator cannot give locked pages back, because
//! madvise(2) refuses them, so each buffer is a mapping of its own.
//!
//! A FUSE request arrives with its data and cannot be handed back. The only back-pressure is therefore to read the next request later.
//!
//! Invariants:
//! - Large writes on their way to the LUN stay within their share of the [`CacheBudget`], as long as they make progress. They count until their
//!   reply, even without a copy from this pool, because the LUN's queue keeps one too. Only direct overwrites of files that are not attached
//!   are exempt, so that the fast path stays free of this mutex.
//! - No thread waits here for longer than [`MAX_WAIT`], so the pool cannot cause a deadlock. After that time, the admitted writes are
//!   considered stuck (on a freeze, a quota or an unreachable LUN) and stop counting, so that they do not slow down other files.
//! - A write that is known to wait for another host, for another write, for space or for its QoS limit is copied without admission. Only the queue depth of its
//!   application limits those copies.
//! - Unused buffers have the same limit, and keep at most [`MAX_RESERVE_BYTES`] after an interval without copies.

use crate::metadata::budget::CacheBudget;
use luna_lun::AlignedBuf;
use memmap2::MmapMut;
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Smaller writes need no admission: a full queue of them is small too, and their latency matters most.
const MIN_ADMITTED_BYTES: usize = 64 << 10;
/// A working LUN completes one of the admitted writes much sooner than this.
const MAX_WAIT: Duration = Duration::from_millis(50);
/// The unused buffers that an idle mount keeps.
const MAX_RESERVE_BYTES: usize = 1 << 20;
/// Buffer sizes are powers of two, starting with this one.
const MIN_BUFFER_BYTES: usize = 4096;

/// The write buffers of one mount.
#[derive(Default)]
pub(crate) struct CopyPool {
    /// Unset: the default, of which writes get twice what `FairQueue` lets one image have in flight. So one image never leaves the LUN idle.
    pub(crate) budget: OnceLock<CacheBudget>,
    spare: Mutex<Spare>,
    admitted: Mutex<Admitted>,
    has_room: Condvar,
}

/// Unused buffers. Reusing one saves a page fault and a cleared page for each 4 KiB.
#[derive(Default)]
struct Spare {
    by_size: BTreeMap<usize, Vec<MmapMut>>,
    bytes: usize,
    /// A copy was made since the last [`CopyPool::trim`].
    was_used: bool,
}

#[derive(Default)]
struct Admitted {
    bytes: usize,
    /// Grows whenever the admitted writes are considered stuck. Admissions of earlier generations are not in `bytes`.
    generation: u64,
}

/// Counts a write against the limit until it is dropped.
pub(in crate::file) struct Admission {
    pool: Arc<CopyPool>,
    bytes: usize,
    generation: u64,
}

/// A page-aligned copy of the data of a write.
pub(in crate::file) struct PooledCopy {
    pool: Arc<CopyPool>,
    buffer: Buffer,
    len: usize,
}

enum Buffer {
    Mapped(MmapMut),
    /// The process cannot create another mapping.
    Heap(AlignedBuf),
}

impl CopyPool {
    fn max_bytes(&self) -> usize {
        self.budget.get().copied().unwrap_or_default().write_copy_bytes()
    }

    /// The bytes of admitted writes and of unused buffers.
    pub(crate) fn used_bytes(&self) -> usize {
        let admitted = self.admitted.lock().bytes;
        admitted + self.spare.lock().bytes
    }

    /// Waits until a write of `bytes` fits within the limit, but at most for [`MAX_WAIT`]. Calls `before_waiting` first if it has to wait.
    pub(in crate::file) fn admit(self: &Arc<Self>, bytes: usize, before_waiting: impl FnOnce()) -> Option<Admission> {
        (bytes >= MIN_ADMITTED_BYTES).then(|| self.admit_within(bytes, MAX_WAIT, before_waiting))
    }

    /// Admits optional work if it fits within the limit now.
    pub(in crate::file) fn try_admit(self: &Arc<Self>, bytes: usize) -> Option<Admission> {
        let mut admitted = self.admitted.lock();
        if admitted.bytes + bytes > self.max_bytes() {
            return None;
        }
        admitted.bytes += bytes;
        Some(Admission { pool: Arc::clone(self), bytes, generation: admitted.generation })
    }

    fn admit_within(self: &Arc<Self>, bytes: usize, max_wait: Duration, before_waiting: impl FnOnce()) -> Admission {
        let is_full = |admitted: &mut Admitted| admitted.bytes + bytes > self.max_bytes();
        let mut admitted = self.admitted.lock();
        if is_full(&mut admitted) {
            parking_lot::MutexGuard::unlocked(&mut admitted, before_waiting);
            self.has_room.wait_while_for(&mut admitted, is_full, max_wait);
            if is_full(&mut admitted) {
                *admitted = Admitted { bytes: 0, generation: admitted.generation + 1 };
                self.has_room.notify_all();
            }
        }
        admitted.bytes += bytes;
        Admission { pool: Arc::clone(self), bytes, generation: admitted.generation }
    }

    /// Copies `data`. Never waits.
    pub(in crate::file) fn copy(self: &Arc<Self>, data: &[u8]) -> PooledCopy {
        self.copy_padded(0, data, 0)
    }

    /// Like [`Self::copy`], with so many zeroes before and after the data.
    pub(in crate::file) fn copy_padded(self: &Arc<Self>, head_bytes: usize, data: &[u8], tail_bytes: usize) -> PooledCopy {
        let len = head_bytes + data.len() + tail_bytes;
        let size = len.max(MIN_BUFFER_BYTES).next_power_of_two();
        let mapping = self.take_spare(size).or_else(|| MmapMut::map_anon(size).ok());
        let buffer = mapping.map_or_else(|| Buffer::Heap(AlignedBuf::new(len)), Buffer::Mapped);
        let mut copy = PooledCopy { pool: Arc::clone(self), buffer, len };
        let bytes = copy.bytes_mut();
        bytes[..head_bytes].fill(0);
        bytes[head_bytes..len - tail_bytes].copy_from_slice(data);
        bytes[len - tail_bytes..].fill(0);
        copy
    }

    fn take_spare(&self, size: usize) -> Option<MmapMut> {
        let mut spare = self.spare.lock();
        spare.was_used = true;
        let mapping = spare.by_size.get_mut(&size)?.pop()?;
        spare.bytes -= size;
        Some(mapping)
    }

    /// Called once a second. If nothing was copied since the last call, returns all but the reserve to the system, largest buffers first.
    pub(crate) fn trim(&self) {
        let mut spare = self.spare.lock();
        if std::mem::take(&mut spare.was_used) {
            return;
        }
        let mut unused = Vec::new();
        while spare.bytes > MAX_RESERVE_BYTES
            && let Some(mapping) = spare.by_size.values_mut().rev().find_map(Vec::pop)
        {
            spare.bytes -= mapping.len();
            unused.push(mapping);
        }
        // Unmap them outside the mutex.
        drop(spare);
    }
}

impl PooledCopy {
    pub(in crate::file) fn bytes(&self) -> &[u8] {
        match &self.buffer {
            Buffer::Mapped(mapping) => &mapping[..self.len],
            Buffer::Heap(pages) => &pages.bytes()[..self.len],
        }
    }

    pub(in crate::file) fn bytes_mut(&mut self) -> &mut [u8] {
        match &mut self.buffer {
            Buffer::Mapped(mapping) => &mut mapping[..self.len],
            Buffer::Heap(pages) => &mut pages.bytes_mut()[..self.len],
        }
    }
}

impl Drop for PooledCopy {
    fn drop(&mut self) {
        let Buffer::Mapped(mapping) = std::mem::replace(&mut self.buffer, Buffer::Heap(AlignedBuf::empty())) else { return };
        let mut spare = self.pool.spare.lock();
        if spare.bytes + mapping.len() <= self.pool.max_bytes() {
            spare.bytes += mapping.len();
            spare.by_size.entry(mapping.len()).or_default().push(mapping);
        }
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        let mut admitted = self.pool.admitted.lock();
        if admitted.generation == self.generation {
            admitted.bytes -= self.bytes;
            self.pool.has_room.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const MAX_ADMITTED_BYTES: usize = 16 * MIB;

    fn fill(pool: &Arc<CopyPool>) -> Vec<Admission> {
        (0..MAX_ADMITTED_BYTES / MIB).filter_map(|_| pool.admit(MIB, || panic!("there is room"))).collect()
    }

    #[test]
    fn a_large_write_waits_until_another_one_has_ended() {
        let pool = Arc::<CopyPool>::default();
        let mut running = fill(&pool);
        assert!(pool.admit(4096, || panic!("a small write waits")).is_none());
        let (waits, is_waiting) = std::sync::mpsc::channel();
        std::thread::scope(|scope| {
            let next = scope.spawn(|| pool.admit_within(MIB, Duration::from_mins(10), || waits.send(()).expect("the test receives")));
            is_waiting.recv().expect("it waits");
            assert!(!next.is_finished());
            running.pop();
            running.push(next.join().expect("joins"));
        });
        let admitted = pool.admitted.lock();
        assert_eq!((admitted.bytes, admitted.generation), (MAX_ADMITTED_BYTES, 0));
        drop(admitted);
    }

    #[test]
    fn stuck_writes_delay_the_others_only_once() {
        let pool = Arc::<CopyPool>::default();
        let stuck = fill(&pool);
        drop(pool.admit(MIB, || ()));
        let others = fill(&pool);
        drop(stuck);
        assert_eq!(pool.admitted.lock().bytes, MAX_ADMITTED_BYTES);
        drop(others);
        assert_eq!(pool.admitted.lock().bytes, 0);
    }

    #[test]
    fn buffers_are_reused_and_returned_to_the_system_when_idle() {
        let pool = Arc::<CopyPool>::default();
        let mapped_bytes = || pool.spare.lock().by_size.values().flatten().map(|mapping| mapping.len()).sum::<usize>();
        let first = pool.copy(&[1; 8192]).bytes().as_ptr();
        let second = pool.copy(&[2; 5000]);
        assert!(second.bytes() == [2; 5000] && second.bytes().as_ptr() == first && first.addr().is_multiple_of(4096));
        let data = vec![3; MIB / 4];
        drop((0..128).map(|_| pool.copy(&data)).collect::<Vec<_>>());
        pool.trim();
        assert_eq!(mapped_bytes(), MAX_ADMITTED_BYTES, "the pool was in use");
        pool.trim();
        assert_eq!(mapped_bytes(), MAX_RESERVE_BYTES);
    }
}
