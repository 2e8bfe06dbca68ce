//! Makes the allocator of the `luna` binary, mimalloc, return freed memory to the system although the daemon locks its memory.
//!
//! mimalloc releases pages with `MADV_DONTNEED`, which the kernel refuses for locked memory. The binary is therefore linked with
//! `--wrap=madvise`, which routes these calls through this file.
//!
//! Invariant: no mapping is ever unlocked. A released page is locked again at its next use, which takes a zeroed page and never waits for I/O.

use mimalloc::sys::{mi_collect, mi_option_arena_purge_min_size, mi_option_set};
use std::alloc::{GlobalAlloc, Layout};
use std::ffi::{c_int, c_long, c_void};
use std::time::Duration;

/// Zeroed allocations of at least this size are left to the kernel to clear.
const MIN_LAZY_BYTES: usize = 8 << 20;

/// The smallest free range that mimalloc releases. By default it releases only whole huge pages, although this heap has none. One live block
/// would then keep 2 MiB locked.
const MIN_RELEASED_KIB: c_long = 64;

/// Replaces madvise(2) in a binary that is linked with `--wrap=madvise`.
///
/// # Safety
/// The same as for madvise(2).
// The unit tests link this crate twice.
#[cfg_attr(not(test), unsafe(no_mangle))]
unsafe extern "C" fn __wrap_madvise(address: *mut c_void, len: usize, advice: c_int) -> c_int {
    // SAFETY: each advice below affects the content of the range exactly as the caller's does. Calling libc's `madvise` would recurse.
    let advise = |advice: c_int| unsafe { libc::syscall(libc::SYS_madvise, address, len, advice) } as c_int;
    match advice {
        // Kernels before 5.18 lack this advice, and can release only memory that is not locked.
        libc::MADV_DONTNEED if advise(libc::MADV_DONTNEED_LOCKED) == 0 => 0,
        // With transparent huge pages, one used byte keeps 2 MiB resident. `PR_SET_THP_DISABLE` is no alternative, because the programs
        // that Luna starts would inherit it.
        libc::MADV_HUGEPAGE => advise(libc::MADV_NOHUGEPAGE),
        _ => advise(advice),
    }
}

/// How often [`trim`] is called. Memory that is needed again costs a page fault for each page, so this should not be much shorter.
pub const TRIM_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the free pages of the calling thread and of exited ones to the system, and takes back the blocks that other threads have freed there.
/// mimalloc does that by itself only while the thread keeps allocating, and no other thread can do it. So each long-lived thread that sleeps
/// must call this.
pub fn trim() {
    // mimalloc ignores the call on a thread that has never allocated.
    drop(std::hint::black_box(Box::new(0_u8)));
    // SAFETY: neither call has a precondition, and mimalloc stores its options atomically.
    unsafe {
        mi_option_set(mi_option_arena_purge_min_size, MIN_RELEASED_KIB);
        mi_collect(true);
    }
}

/// An allocator whose large zeroed allocations take memory only where they are written.
///
/// mimalloc clears reused address space with memset, even if it has released the pages. `fuser` allocates 16 MiB for each of its threads, of
/// which requests use only the first.
pub struct LazyZeroing<A>(pub A);

// SAFETY: `A` provides and takes back all memory, and `alloc_zeroed` clears all of it.
unsafe impl<A: GlobalAlloc> GlobalAlloc for LazyZeroing<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's contract is that of `A`.
        unsafe { self.0.alloc(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, start: *mut u8, layout: Layout) {
        // SAFETY: the caller's contract is that of `A`.
        unsafe { self.0.dealloc(start, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, start: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller's contract is that of `A`.
        unsafe { self.0.realloc(start, layout, new_size) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if layout.size() < MIN_LAZY_BYTES {
            // SAFETY: the caller's contract is that of `A`.
            return unsafe { self.0.alloc_zeroed(layout) };
        }
        // SAFETY: the caller's contract is that of `A`.
        let start = unsafe { self.0.alloc(layout) };
        if !start.is_null() {
            // SAFETY: the allocation is new and longer than two pages, and a heap is private anonymous memory.
            unsafe { zero_lazily(start, layout.size()) };
        }
        start
    }
}

/// Clears a range by releasing its whole pages.
///
/// # Safety
/// The caller owns the range, which is private anonymous memory and at least one page long.
unsafe fn zero_lazily(start: *mut u8, len: usize) {
    // SAFETY: the call has no preconditions. Unlike the function of `rustix`, it never allocates.
    let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
    let head = start.addr().next_multiple_of(page) - start.addr();
    let body = (len - head) / page * page;
    // SAFETY: the head, the body and the rest all lie within the range.
    unsafe {
        start.write_bytes(0, head);
        let is_released = __wrap_madvise(start.add(head).cast(), body, libc::MADV_DONTNEED) == 0;
        let cleared = if is_released { head + body } else { head };
        start.add(cleared).write_bytes(0, len - cleared);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of resident pages in a page-aligned range.
    fn resident_pages(start: *mut u8, len: usize) -> usize {
        let mut pages = vec![0_u8; len / rustix::param::page_size()];
        // SAFETY: mincore(2) reads none of the range, and writes one byte for each of its pages.
        assert_eq!(unsafe { libc::mincore(start.cast(), len, pages.as_mut_ptr()) }, 0);
        pages.iter().filter(|page| **page & 1 != 0).count()
    }

    #[test]
    fn trimming_releases_the_gaps_between_live_blocks() {
        // The tests are not linked with the wrapper of madvise(2), which keeps huge pages out of the daemon's heap.
        rustix::thread::disable_transparent_huge_pages(true).expect("prctl");
        let layout = Layout::from_size_align(1 << 20, rustix::param::page_size()).expect("layout");
        let mut blocks = Vec::new();
        for _ in 0..64 {
            // SAFETY: the layout is not empty.
            let block = unsafe { mimalloc::MiMalloc.alloc(layout) };
            assert!(!block.is_null());
            // SAFETY: the block has this size.
            unsafe { block.write_bytes(1, layout.size()) };
            blocks.push(block);
        }
        let gaps: Vec<*mut u8> = blocks.into_iter().step_by(2).collect();
        for gap in &gaps {
            // SAFETY: the block has this layout, and is freed once.
            unsafe { mimalloc::MiMalloc.dealloc(*gap, layout) };
        }
        trim();
        assert_eq!(gaps.iter().map(|gap| resident_pages(*gap, layout.size())).sum::<usize>(), 0);
    }

    #[test]
    fn lazy_zeroing_clears_exactly_its_range() {
        for range in [0_usize..200_000, 1..200_000, 4095..150_001, 70_000..299_999] {
            let mut memory = vec![0xff_u8; 300_000];
            // SAFETY: the range lies within the vector, and is longer than a page.
            unsafe { zero_lazily(memory[range.clone()].as_mut_ptr(), range.len()) };
            assert!(memory.iter().enumerate().all(|(at, byte)| (*byte == 0) == range.contains(&at)), "{range:?}");
        }
    }
}
