//! Page-aligned buffers that are used again.
//!
//! A new buffer costs a page fault and a cleared page for each 4 KiB. Each lane has a pool for small buffers, and one more serves everything
//! else. With a buffer for each thread, hundreds of worker threads would keep 1 MiB each.
//!
//! Invariant: the content of a buffer is undefined. Overwrite it before reading.

use parking_lot::Mutex;

use crate::AlignedBuf;
use crate::lane::{self, MAX_LANES};

/// Maximum bytes of all spare buffers: 64 requests of 1 MiB.
const KEEP_BYTES: usize = 64 << 20;
/// Size of the smallest buffers. Each list has buffers of twice the size of the list before.
const MIN_BUFFER_BYTES: usize = 4096;
/// Number of lists. The last one has buffers of 1 MiB. Longer ones are not kept.
const LISTS: usize = 9;

/// Lanes take larger buffers from the shared pool.
const MAX_LANE_BUFFER_BYTES: usize = 16 << 10;
/// Enough for a full AIO context.
const KEEP_BYTES_PER_LANE: usize = 4 << 20;

static SHARED: Buffers = Buffers::new(KEEP_BYTES);
static OF_LANES: [Buffers; MAX_LANES] = [const { Buffers::new(KEEP_BYTES_PER_LANE) }; MAX_LANES];

fn pool_for(len: usize) -> &'static Buffers {
    lane::number().filter(|_| len <= MAX_LANE_BUFFER_BYTES).map_or(&SHARED, |number| &OF_LANES[number])
}

/// A buffer of at least `len` bytes.
pub fn take(len: usize) -> AlignedBuf {
    // A lane's buffers end up in the shared pool when a worker completes their I/O.
    pool_for(len).take_spare(len).unwrap_or_else(|| SHARED.take(len))
}

/// A buffer that begins with `data`.
pub fn copy(data: &[u8]) -> AlignedBuf {
    let mut copy = take(data.len());
    copy.bytes_mut()[..data.len()].copy_from_slice(data);
    copy
}

/// Keeps a buffer from [`take`] for reuse.
pub fn give_back(buffer: AlignedBuf) {
    pool_for(buffer.len()).give_back(buffer);
}

/// Frees the buffers that were not needed since the last call.
pub fn trim() {
    OF_LANES.iter().chain([&SHARED]).for_each(Buffers::trim);
}

/// Spare buffers by size.
#[repr(align(128))] // The pools of different lanes share no cache line.
struct Buffers {
    spare: Mutex<Spare>,
    keep_bytes: usize,
}

struct Spare {
    lists: [Vec<AlignedBuf>; LISTS],
    /// For each list, the number of buffers at its bottom that nobody has taken since the last [`Buffers::trim`].
    unused: [usize; LISTS],
    bytes: usize,
}

/// The list for buffers of `len` bytes.
fn list_of(len: usize) -> usize {
    (len.max(MIN_BUFFER_BYTES).next_power_of_two() / MIN_BUFFER_BYTES).ilog2() as usize
}

impl Buffers {
    const fn new(keep_bytes: usize) -> Self {
        Self { spare: Mutex::new(Spare { lists: [const { Vec::new() }; LISTS], unused: [0; LISTS], bytes: 0 }), keep_bytes }
    }

    fn take(&self, len: usize) -> AlignedBuf {
        let list = list_of(len);
        self.take_spare(len).unwrap_or_else(|| AlignedBuf::new(if list < LISTS { MIN_BUFFER_BYTES << list } else { len }))
    }

    fn take_spare(&self, len: usize) -> Option<AlignedBuf> {
        let list = list_of(len);
        let mut spare = self.spare.lock();
        let buffer = spare.lists.get_mut(list)?.pop()?;
        spare.bytes -= buffer.len();
        spare.unused[list] = spare.unused[list].min(spare.lists[list].len());
        Some(buffer)
    }

    fn give_back(&self, buffer: AlignedBuf) {
        let len = buffer.len();
        let list = list_of(len);
        let mut spare = self.spare.lock();
        if list < LISTS && spare.bytes + len <= self.keep_bytes {
            spare.bytes += len;
            spare.lists[list].push(buffer);
        }
    }

    fn trim(&self) {
        let mut freed = Vec::new();
        let mut spare = self.spare.lock();
        for list in 0..LISTS {
            let unused = spare.unused[list];
            freed.extend(spare.lists[list].drain(..unused));
            spare.unused[list] = spare.lists[list].len();
        }
        spare.bytes -= freed.iter().map(AlignedBuf::len).sum::<usize>();
        // Freeing may call the kernel, so it happens outside the mutex.
        drop(spare);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_used_again_for_a_request_of_its_size() {
        let buffers = Buffers::new(KEEP_BYTES);
        for (len, size) in [(0, 4096), (1, 4096), (4096, 4096), (4097, 8192), (1 << 20, 1 << 20), ((1 << 20) + 1, (1 << 20) + 4096)] {
            let buffer = buffers.take(len);
            assert_eq!(buffer.len(), size, "for {len} bytes");
            let at = buffer.bytes().as_ptr();
            buffers.give_back(buffer);
            let again = buffers.take(len);
            assert!(again.len() == size && (again.bytes().as_ptr() == at || size > 1 << 20), "for {len} bytes");
            assert_ne!(buffers.take(len).bytes().as_ptr(), again.bytes().as_ptr(), "a buffer has one user");
        }
    }

    #[test]
    fn trimming_keeps_only_the_buffers_that_the_load_needs() {
        let buffers = Buffers::new(KEEP_BYTES);
        let kept_after_load = |depth| {
            let taken: Vec<_> = (0..depth).map(|_| buffers.take(4096)).collect();
            taken.into_iter().for_each(|buffer| buffers.give_back(buffer));
            buffers.trim();
            buffers.spare.lock().bytes / 4096
        };
        assert_eq!([32, 32, 4, 4, 0].map(kept_after_load), [32, 32, 4, 4, 0]);
    }

    #[test]
    fn spare_buffers_have_a_limit() {
        let buffers = Buffers::new(KEEP_BYTES);
        let taken: Vec<_> = (0..80).map(|_| buffers.take(1 << 20)).collect();
        taken.into_iter().for_each(|buffer| buffers.give_back(buffer));
        let spare = buffers.spare.lock();
        assert_eq!((spare.bytes, spare.lists[LISTS - 1].len()), (KEEP_BYTES, 64));
    }
}
