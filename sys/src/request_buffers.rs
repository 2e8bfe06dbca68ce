//! Places the request buffers of `fuser` so that the data of a WRITE begins at a page boundary, and O_DIRECT accepts it without a copy.
//!
//! `fuser` allocates these buffers itself, so the allocator recognizes them by their size. If a new version changes that, writes are copied
//! again, and `fs/tests/fuser.rs` fails.

use std::alloc::{GlobalAlloc, Layout};
use std::sync::atomic::{AtomicBool, Ordering};

const PAGE: usize = 4096;
/// `BUFFER_SIZE` of `fuser`.
const REQUESTED: Layout = Layout::new::<[u8; (16 << 20) + PAGE]>();
/// `fuse_in_header` and `fuse_write_in`.
const HEADER_BYTES: usize = 80;
const PADDING_BYTES: usize = PAGE - HEADER_BYTES;
const PADDED: Layout = match Layout::from_size_align(REQUESTED.size() + PADDING_BYTES, PAGE) {
    Ok(layout) => layout,
    Err(_) => panic!("the layout is valid"),
};

/// An allocator that pads request buffers, and passes everything else to `A` unchanged.
pub struct AlignedPayloads<A>(pub A);

/// The part of a buffer that the largest request fills.
const USED_BYTES: usize = (1 << 20) + 2 * PAGE;
static POPULATES: AtomicBool = AtomicBool::new(false);

/// Gives later buffers their memory in advance. If a process is killed while the kernel faults in a page for a request, the kernel fails that
/// request with EIO, and no other process can answer it.
pub fn populate_in_advance() {
    POPULATES.store(true, Ordering::Relaxed);
}

/// # Safety
/// `start` is null, or a new allocation of [`PADDED`].
unsafe fn skip_padding(start: *mut u8) -> *mut u8 {
    if start.is_null() {
        return start;
    }
    for offset in (0..USED_BYTES).step_by(PAGE).filter(|_| POPULATES.load(Ordering::Relaxed)) {
        // SAFETY: the offset is within the allocation.
        unsafe { start.add(offset).write_volatile(0) };
    }
    start.wrapping_add(PADDING_BYTES)
}

// SAFETY: every method maps `REQUESTED`, which needs no alignment, to the end of an allocation of `PADDED`.
unsafe impl<A: GlobalAlloc> GlobalAlloc for AlignedPayloads<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's contract is that of `A`.
        unsafe { if layout == REQUESTED { skip_padding(self.0.alloc(PADDED)) } else { self.0.alloc(layout) } }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's contract is that of `A`.
        unsafe { if layout == REQUESTED { skip_padding(self.0.alloc_zeroed(PADDED)) } else { self.0.alloc_zeroed(layout) } }
    }

    #[inline]
    unsafe fn dealloc(&self, start: *mut u8, layout: Layout) {
        // SAFETY: `A` gets the address and the layout with which it has allocated.
        unsafe { if layout == REQUESTED { self.0.dealloc(start.sub(PADDING_BYTES), PADDED) } else { self.0.dealloc(start, layout) } }
    }

    #[inline]
    unsafe fn realloc(&self, start: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that the new layout is valid. The copy stays within both allocations.
        unsafe {
            let new_layout = Layout::from_size_align_unchecked(new_size, layout.align());
            if layout != REQUESTED && new_layout != REQUESTED {
                return self.0.realloc(start, layout, new_size);
            }
            let moved = self.alloc(new_layout);
            if !moved.is_null() {
                moved.copy_from_nonoverlapping(start, layout.size().min(new_size));
                self.dealloc(start, layout);
            }
            moved
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_allocation_can_grow_to_that_size_and_shrink_again() {
        let allocator = AlignedPayloads(std::alloc::System);
        let small = Layout::new::<u8>();
        // SAFETY: each call gets the result of the one before, with its layout.
        unsafe {
            let start = allocator.alloc(small);
            start.write(7);
            let grown = allocator.realloc(start, small, REQUESTED.size());
            assert!((grown.addr() + HEADER_BYTES).is_multiple_of(PAGE));
            let shrunk = allocator.realloc(grown, REQUESTED, small.size());
            assert_eq!(shrunk.read(), 7);
            allocator.dealloc(shrunk, small);
        }
    }
}
