//! Page-aligned buffers that are used again.
//!
//! A new buffer costs a page fault and a cleared page for each 4 KiB. One pool serves all threads and LUNs of the process. With a buffer
//! for each thread, hundreds of worker threads would keep 1 MiB each.
//!
//! Invariant: the content of a buffer is undefined. Overwrite it before reading.

use parking_lot::Mutex;

use crate::AlignedBuf;

/// Maximum bytes of all spare buffers: 64 requests of 1 MiB.
const KEEP_BYTES: usize = 64 << 20;
/// Size of the smallest buffers. Each list has buffers of twice the size of the list before.
const MIN_BUFFER_BYTES: usize = 4096;
/// Number of lists. The last one has buffers of 1 MiB. Longer ones are not kept.
const LISTS: usize = 9;

/// The pool of this process.
pub(crate) static SHARED: Buffers = Buffers::new();

/// Spare buffers by size.
pub(crate) struct Buffers {
    spare: Mutex<Spare>,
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
    const fn new() -> Self {
        Self { spare: Mutex::new(Spare { lists: [const { Vec::new() }; LISTS], unused: [0; LISTS], bytes: 0 }) }
    }

    /// A buffer of at least `len` bytes.
    pub(crate) fn take(&self, len: usize) -> AlignedBuf {
        let list = list_of(len);
        if list >= LISTS {
            return AlignedBuf::new(len);
        }
        let mut spare = self.spare.lock();
        if let Some(buffer) = spare.lists[list].pop() {
            spare.bytes -= buffer.len();
            spare.unused[list] = spare.unused[list].min(spare.lists[list].len());
            return buffer;
        }
        drop(spare);
        AlignedBuf::new(MIN_BUFFER_BYTES << list)
    }

    /// Keeps a buffer of [`Self::take`] for reuse.
    pub(crate) fn give_back(&self, buffer: AlignedBuf) {
        let len = buffer.len();
        let list = list_of(len);
        let mut spare = self.spare.lock();
        if list < LISTS && spare.bytes + len <= KEEP_BYTES {
            spare.bytes += len;
            spare.lists[list].push(buffer);
        }
    }

    /// Frees the buffers that were not needed since the last call.
    pub(crate) fn trim(&self) {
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
        let buffers = Buffers::new();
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
        let buffers = Buffers::new();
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
        let buffers = Buffers::new();
        let taken: Vec<_> = (0..80).map(|_| buffers.take(1 << 20)).collect();
        taken.into_iter().for_each(|buffer| buffers.give_back(buffer));
        let spare = buffers.spare.lock();
        assert_eq!((spare.bytes, spare.lists[LISTS - 1].len()), (KEEP_BYTES, 64));
    }
}
