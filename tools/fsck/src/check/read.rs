//! Reads metadata blocks in large, parallel requests. Images from dirty journals replace the blocks on the LUN.
//!
//! Invariants: nothing is written. A result is the content of the block after replay. An unreadable block is a result too; only a failure
//! of the whole LUN is an error.

use super::view::View;
use luna_format::{BLOCK_BYTES, BLOCK_U64, Block, BlockNo};
use luna_lun::{AlignedBuf, Disk, LunError};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Maximum blocks of one request (1 MiB).
const MAX_REQUEST_BLOCKS: u64 = 256;
/// Read across gaps up to this number of blocks instead of sending two requests.
const MAX_GAP_BLOCKS: u64 = 8;
/// Threads, each with one request in flight.
const THREADS: usize = 16;

/// A block, or why it cannot be read. Results pass through several collections, each of which would copy a block that is held by value.
pub(crate) type Fetched = Result<Arc<Block>, String>;

pub(crate) struct Reader<'a> {
    disk: &'a dyn Disk,
    total: u64,
    /// Images from journals that are newer than their home blocks.
    overlay: BTreeMap<BlockNo, Arc<Block>>,
    /// The result of the last [`Self::read_ahead`].
    ahead: BTreeMap<BlockNo, Fetched>,
    /// On a mounted volume, this takes the place of `overlay`.
    pub(super) view: Option<&'a View<'a>>,
}

/// One request: a range of indexes in the sorted list of blocks.
type Span = std::ops::Range<usize>;

impl<'a> Reader<'a> {
    /// A reader of the first `total` blocks of `disk`.
    pub(crate) fn new(disk: &'a dyn Disk, total: u64) -> Self {
        Self { disk, total, overlay: BTreeMap::new(), ahead: BTreeMap::new(), view: None }
    }

    /// From now on, reads of `block` return `image`.
    pub(crate) fn add_image(&mut self, block: BlockNo, image: Block) {
        self.overlay.insert(block, Arc::new(image));
    }

    pub(crate) fn disk(&self) -> &'a dyn Disk {
        self.disk
    }

    /// Keeps these blocks in memory, in place of those of the previous call.
    pub(super) fn read_ahead(&mut self, wanted: &[BlockNo]) -> Result<(), LunError> {
        self.ahead.clear();
        self.ahead = self.read_sorted(&self.missing(wanted))?;
        Ok(())
    }

    /// Those that must come from the LUN, in address order.
    fn missing(&self, wanted: &[BlockNo]) -> Vec<BlockNo> {
        let is_missing = |b: &BlockNo| *b < self.total && !self.overlay.contains_key(b) && !self.ahead.contains_key(b);
        let mut sorted: Vec<BlockNo> = wanted.iter().copied().filter(is_missing).collect();
        sorted.sort_unstable();
        sorted.dedup();
        sorted
    }

    /// Reads many blocks. The result has the order of `wanted`.
    pub(crate) fn read_blocks(&self, wanted: &[BlockNo]) -> Result<Vec<Fetched>, LunError> {
        let read = self.read_sorted(&self.missing(wanted))?;
        let result = |b: &BlockNo| match self.overlay.get(b) {
            Some(image) => Ok(Arc::clone(image)),
            None => read.get(b).or_else(|| self.ahead.get(b)).cloned().unwrap_or_else(|| Err("it is outside of the volume".into())),
        };
        Ok(wanted.iter().map(result).collect())
    }

    fn read_sorted(&self, sorted: &[BlockNo]) -> Result<BTreeMap<BlockNo, Fetched>, LunError> {
        let Some(view) = self.view else { return self.read_from_lun(sorted) };
        let mut blocks = BTreeMap::new();
        let mut unknown = Vec::new();
        for block in sorted {
            match view.get(*block) {
                Some(content) => _ = blocks.insert(*block, Ok(content)),
                None => unknown.push(*block),
            }
        }
        for (block, home) in self.read_from_lun(&unknown)? {
            blocks.insert(block, view.add_home(block, home.clone().ok()).map_or(home, Ok));
        }
        Ok(blocks)
    }

    fn read_from_lun(&self, sorted: &[BlockNo]) -> Result<BTreeMap<BlockNo, Fetched>, LunError> {
        let spans = spans(sorted);
        let next = AtomicUsize::new(0);
        let done = Mutex::new((BTreeMap::new(), None));
        let work = || {
            let mut buf = AlignedBuf::empty();
            while let Some(span) = spans.get(next.fetch_add(1, Ordering::Relaxed)) {
                let got = self.read_span(&sorted[span.clone()], &mut buf);
                let (fetched, error) = &mut *done.lock();
                match got {
                    Ok(blocks) => fetched.extend(blocks),
                    Err(e) => return *error = Some(e),
                }
            }
        };
        if spans.len() <= 1 {
            work();
        } else {
            std::thread::scope(|s| (0..THREADS.min(spans.len())).for_each(|_| drop(s.spawn(work))));
        }
        match done.into_inner() {
            (_, Some(e)) => Err(e),
            (blocks, None) => Ok(blocks),
        }
    }

    /// Whether this block is unreadable although the LUN works.
    pub(crate) fn is_bad_sector(&self, block: BlockNo) -> bool {
        luna_lun::bad_blocks::read_block(self.disk, block).is_ok_and(|content| content.is_unreadable())
    }

    /// Sends one request. If it fails, reads the blocks one by one.
    fn read_span(&self, blocks: &[BlockNo], buf: &mut AlignedBuf) -> Result<Vec<(BlockNo, Fetched)>, LunError> {
        let (Some(first), Some(last)) = (blocks.first(), blocks.last()) else { return Ok(Vec::new()) };
        let len = (last - first + 1) as usize * BLOCK_BYTES;
        buf.grow(len);
        let bytes = &mut buf.bytes_mut()[..len];
        match self.disk.read_at(bytes, first * BLOCK_U64) {
            Ok(()) => {}
            Err(e @ LunError::Io { .. }) => return self.read_singly(blocks, e),
            Err(e) => return Err(e),
        }
        let cut = |b: &BlockNo| {
            let at = (b - first) as usize * BLOCK_BYTES;
            (*b, Block::from_slice(&bytes[at..at + BLOCK_BYTES]).map(Arc::new).ok_or_else(|| "short read".to_owned()))
        };
        Ok(blocks.iter().map(cut).collect())
    }

    fn read_singly(&self, blocks: &[BlockNo], first: LunError) -> Result<Vec<(BlockNo, Fetched)>, LunError> {
        if let [only] = blocks {
            return Ok(vec![(*only, Err(first.to_string()))]);
        }
        let mut out = Vec::with_capacity(blocks.len());
        for b in blocks {
            let mut block = Block::zeroed();
            match self.disk.read_at(&mut block.0, b * BLOCK_U64) {
                Ok(()) => out.push((*b, Ok(Arc::new(block)))),
                Err(e @ LunError::Io { .. }) => out.push((*b, Err(e.to_string()))),
                Err(e) => return Err(e),
            }
        }
        Ok(out)
    }
}

/// Splits sorted addresses into requests.
fn spans(sorted: &[BlockNo]) -> Vec<Span> {
    let mut out = Vec::new();
    let mut from = 0;
    for i in 1..=sorted.len() {
        let ends = match sorted.get(i) {
            Some(b) => b - sorted[i - 1] > MAX_GAP_BLOCKS || b - sorted[from] >= MAX_REQUEST_BLOCKS,
            None => true,
        };
        if ends {
            out.push(from..i);
            from = i;
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_lun::Durability;
    use luna_lun::faulty;
    use luna_lun::memory::MemoryDisk;

    #[test]
    fn requests_join_near_blocks_up_to_a_limit() {
        assert_eq!(spans(&[]), []);
        assert_eq!(spans(&[5]), vec![Span { start: 0, end: 1 }]);
        assert_eq!(spans(&[1, 2, 9, 100]), [0..3, 3..4]);
        let long: Vec<u64> = (0..600).collect();
        assert_eq!(spans(&long), [0..256, 256..512, 512..600]);
    }

    #[test]
    fn results_have_the_requested_order_and_include_images() {
        let disk = MemoryDisk::new(4 << 20);
        for n in 0..1024u64 {
            disk.write_at(&[n as u8; 4096], n * 4096, Durability::Plain).unwrap();
        }
        let mut reader = Reader::new(&disk, 1024);
        reader.add_image(7, Block([99; 4096]));
        let wanted = [900, 7, 3, 900, 500, 5000];
        let got: Vec<Option<u8>> = reader.read_blocks(&wanted).unwrap().into_iter().map(|f| f.ok().map(|b| b.0[0])).collect();
        assert_eq!(got, [Some(900u64 as u8), Some(99), Some(3), Some(900u64 as u8), Some(500u64 as u8), None]);
    }

    #[test]
    fn an_unreadable_block_does_not_affect_its_neighbours() {
        let disk = std::sync::Arc::new(MemoryDisk::new(4 << 20));
        let bad = 50 * 4096;
        let rule = move |_, op| match op {
            faulty::Operation::Read { offset, len } if (offset..offset + len).contains(&bad) => faulty::Verdict::Fail,
            _ => faulty::Verdict::Pass,
        };
        let disk = faulty::FaultyDisk::new(disk, Box::new(rule));
        let got = Reader::new(&disk, 1024).read_blocks(&[49, 50, 51]).unwrap();
        assert_eq!(got.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, false, true]);
    }
}
