//! LUN contents that share memory: one base, and an overlay with the blocks that differ.
//!
//! A block in free space that was never written reads as a pattern with its address. This simulates old data of other users, and shows
//! when a file returns bytes that were never written to it. Each block has a hash of its content and address. The hash of an image is
//! the exclusive or of the hashes in its overlay, so images with equal hashes are equal.
//!
//! Invariant: a block that is equal to the base is not in the overlay. So the hash depends only on the content, not on the order of
//! writes.

use luna_format::{BLOCK_BYTES, BLOCK_U64, Block, BlockNo};
use luna_lun::{Disk, Durability, Geometry, LunError, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// Size of the LUN: the smallest that can hold a volume.
pub(super) const SIZE: u64 = 64 << 20;
/// Bytes that the disk writes atomically.
pub(super) const SECTOR: usize = 512;

/// First word of blocks that were never written.
const STALE: u64 = u64::from_le_bytes(*b"!STALE!\n");
/// First word of discarded blocks.
const TRIMMED: u64 = u64::from_le_bytes(*b"!TRIM!!\n");

/// Content of one block, with the hash of content and address.
#[derive(Clone, Debug)]
pub(super) struct Cell {
    pub(super) bytes: Arc<Block>,
    hash: u64,
}

impl Cell {
    pub(super) fn new(block: BlockNo, bytes: Arc<Block>) -> Self {
        let mut hash = 0x9e37_79b9_7f4a_7c15 ^ block.wrapping_mul(0xff51_afd7_ed55_8ccd);
        for word in bytes.0.as_chunks::<8>().0 {
            hash = (hash ^ u64::from_le_bytes(*word)).wrapping_mul(0x2127_599b_f432_5c37).rotate_left(29);
        }
        Self { bytes, hash: hash ^ (hash >> 32) }
    }

    /// Content of a discarded block. Nothing may rely on it.
    pub(super) fn discarded(block: BlockNo) -> Self {
        Self::new(block, Arc::new(pattern(TRIMMED, block)))
    }

    /// A torn block: the sectors for which `new` is true come from `with`, the others from `old`.
    pub(super) fn mixed(block: BlockNo, old: &Self, with: &Self, new: impl Fn(usize) -> bool) -> Self {
        let mut bytes = Block::clone(&old.bytes);
        for n in (0..BLOCK_BYTES / SECTOR).filter(|n| new(*n)) {
            let s = n * SECTOR..(n + 1) * SECTOR;
            bytes.0[s.clone()].copy_from_slice(&with.bytes.0[s]);
        }
        Self::new(block, Arc::new(bytes))
    }
}

fn pattern(word: u64, block: BlockNo) -> Block {
    let mut b = Block::zeroed();
    b.0.copy_from_slice(&[word.to_le_bytes(), block.to_le_bytes()].as_flattened().repeat(BLOCK_BYTES / 16));
    b
}

/// Describes bytes that no program wrote, if there are any.
pub(super) fn find_foreign(bytes: &[u8]) -> Option<&'static str> {
    let has = |word: u64| bytes.as_chunks::<8>().0.contains(&word.to_le_bytes());
    if has(STALE) {
        Some("stale bytes of free space")
    } else if has(TRIMMED) {
        Some("bytes of a discarded block")
    } else {
        None
    }
}

/// The common part of all images of a run.
pub(super) struct Base {
    blocks: BTreeMap<BlockNo, Cell>,
    /// Ranges of blocks that read as the pattern.
    stale: Vec<Range<BlockNo>>,
}

impl Base {
    fn cell(&self, block: BlockNo) -> Cell {
        match self.blocks.get(&block) {
            Some(c) => c.clone(),
            None if self.is_stale(block) => Cell::new(block, Arc::new(pattern(STALE, block))),
            None => Cell::new(block, Arc::new(Block::zeroed())),
        }
    }

    fn is_stale(&self, block: BlockNo) -> bool {
        self.stale.iter().any(|r| r.contains(&block))
    }

    fn read(&self, block: BlockNo, out: &mut [u8]) {
        match self.blocks.get(&block) {
            Some(c) => out.copy_from_slice(&c.bytes.0),
            None if self.is_stale(block) => out.copy_from_slice(&pattern(STALE, block).0),
            None => out.fill(0),
        }
    }
}

/// One content of the LUN.
#[derive(Clone)]
pub(super) struct Image {
    base: Arc<Base>,
    over: BTreeMap<BlockNo, Cell>,
    hash: u64,
}

impl Image {
    /// A LUN full of zeroes.
    pub(super) fn empty() -> Self {
        Self { base: Arc::new(Base { blocks: BTreeMap::new(), stale: Vec::new() }), over: BTreeMap::new(), hash: 0 }
    }

    /// Makes the content a new base. The blocks in `stale` read as foreign data.
    pub(super) fn rebase(self, stale: Vec<Range<BlockNo>>) -> Self {
        let mut blocks = self.base.blocks.clone();
        blocks.extend(self.over);
        let stale = if stale.is_empty() { self.base.stale.clone() } else { stale };
        Self { base: Arc::new(Base { blocks, stale }), over: BTreeMap::new(), hash: 0 }
    }

    /// Equal for equal contents with the same base.
    pub(super) fn hash(&self) -> u64 {
        self.hash
    }

    /// Hash without the blocks for which `but` is true.
    pub(super) fn hash_without(&self, but: impl Fn(BlockNo) -> bool) -> u64 {
        self.over.iter().filter(|(b, _)| !but(**b)).fold(0, |h, (_, c)| h ^ c.hash)
    }

    pub(super) fn cell(&self, block: BlockNo) -> Cell {
        self.over.get(&block).cloned().unwrap_or_else(|| self.base.cell(block))
    }

    pub(super) fn set_block(&mut self, block: BlockNo, c: Cell) {
        if let Some(old) = self.over.remove(&block) {
            self.hash ^= old.hash;
        }
        let same = match self.base.blocks.get(&block) {
            Some(b) => b.hash == c.hash,
            None => self.base.cell(block).hash == c.hash,
        };
        if !same {
            self.hash ^= c.hash;
            self.over.insert(block, c);
        }
    }

    pub(super) fn read(&self, buf: &mut [u8], offset: u64) {
        let first = offset / BLOCK_U64;
        for (n, part) in buf.chunks_mut(BLOCK_BYTES).enumerate() {
            let block = first + n as u64;
            match self.over.get(&block) {
                Some(c) => part.copy_from_slice(&c.bytes.0[..part.len()]),
                None => self.base.read(block, part),
            }
        }
    }
}

/// An image as a disk. Every write is durable at once.
pub(super) struct ImageDisk(pub(super) Mutex<Image>);

impl ImageDisk {
    pub(super) fn new(image: Image) -> Arc<Self> {
        Arc::new(Self(Mutex::new(image)))
    }
}

/// Splits a write into blocks.
pub(super) fn cells(buf: &[u8], offset: u64) -> impl Iterator<Item = (BlockNo, Cell)> + '_ {
    buf.as_chunks::<BLOCK_BYTES>().0.iter().enumerate().map(move |(n, part)| {
        let block = offset / BLOCK_U64 + n as u64;
        let mut b = Block::zeroed();
        b.0.copy_from_slice(part);
        (block, Cell::new(block, Arc::new(b)))
    })
}

/// Error for a request that is outside of the LUN or not aligned.
pub(super) fn check_range(offset: u64, len: u64) -> Option<LunError> {
    (offset + len > SIZE || !(offset | len).is_multiple_of(BLOCK_U64))
        .then(|| LunError::Usage(format!("{len} bytes at {offset} are outside of the LUN or not aligned")))
}

impl Disk for ImageDisk {
    fn geometry(&self) -> Geometry {
        Geometry::able(SIZE)
    }

    fn describe(&self) -> String {
        "crash image".into()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        check_range(offset, buf.len() as u64).map_or(Ok(()), Err)?;
        self.0.lock().read(buf, offset);
        Ok(())
    }

    fn write_at(&self, buf: &[u8], offset: u64, _: Durability) -> Result<()> {
        check_range(offset, buf.len() as u64).map_or(Ok(()), Err)?;
        let mut image = self.0.lock();
        cells(buf, offset).for_each(|(b, c)| image.set_block(b, c));
        Ok(())
    }

    fn flush(&self) -> Result<()> {
        Ok(())
    }

    fn discard(&self, offset: u64, len: u64) -> Result<()> {
        let mut image = self.0.lock();
        (offset.div_ceil(BLOCK_U64)..(offset + len) / BLOCK_U64).for_each(|b| image.set_block(b, Cell::discarded(b)));
        Ok(())
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        let (mut image, zero) = (self.0.lock(), Arc::new(Block::zeroed()));
        (offset.div_ceil(BLOCK_U64)..(offset + len) / BLOCK_U64).for_each(|b| image.set_block(b, Cell::new(b, Arc::clone(&zero))));
        Ok(())
    }
}
