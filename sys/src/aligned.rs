//! A growable byte buffer that starts at a page boundary, as O_DIRECT requires.
//!
//! Invariant: `bytes().as_ptr()` is a multiple of 4096. It is a `Vec` of page-aligned pages, so it needs no `unsafe`. It never shrinks.

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

const PAGE: usize = 4096;

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable)]
#[repr(C, align(4096))]
struct Page([u8; PAGE]);

pub(crate) fn is_page_aligned(data: &[u8]) -> bool {
    data.as_ptr().addr().is_multiple_of(PAGE)
}

/// A page-aligned buffer. Its length is a multiple of 4096.
#[derive(Default)]
pub struct AlignedBuf {
    pages: Vec<Page>,
}

impl AlignedBuf {
    /// An empty buffer; allocates nothing.
    pub const fn empty() -> Self {
        Self { pages: Vec::new() }
    }

    /// A zeroed buffer of at least `len` bytes.
    pub fn new(len: usize) -> Self {
        let mut buffer = Self::empty();
        buffer.grow(len);
        buffer
    }

    /// A copy of `data`, followed by zeroes up to the end of its last page.
    pub fn padded_copy(data: &[u8]) -> Self {
        let mut buffer = Self::new(data.len());
        buffer.bytes_mut()[..data.len()].copy_from_slice(data);
        buffer
    }

    /// Makes the buffer at least `len` bytes long. Keeps the content; new bytes are 0.
    pub fn grow(&mut self, len: usize) {
        let pages = len.div_ceil(PAGE);
        if pages > self.pages.len() {
            self.pages.resize(pages, Page([0; PAGE]));
        }
    }

    /// Length in bytes.
    pub fn len(&self) -> usize {
        self.pages.len() * PAGE
    }

    /// Whether the length is 0.
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// The whole buffer.
    pub fn bytes(&self) -> &[u8] {
        self.pages.as_slice().as_bytes()
    }

    /// The whole buffer, writable.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        self.pages.as_mut_slice().as_mut_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growing_keeps_alignment_and_content() {
        let mut buffer = AlignedBuf::new(5000);
        assert_eq!(buffer.len(), 8192);
        assert_eq!(buffer.bytes().as_ptr() as usize % 4096, 0);
        buffer.bytes_mut()[4999] = 7;
        buffer.grow(1 << 20);
        assert_eq!(buffer.bytes().as_ptr() as usize % 4096, 0);
        assert_eq!(buffer.bytes()[4999], 7);
    }
}
