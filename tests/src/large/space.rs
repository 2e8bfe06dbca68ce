//! Allocates and writes blocks on an unmounted volume.
//!
//! Invariants: only segments that were empty are used. Metadata goes to the reserve at the end of each group, and data before it. The groups
//! change in memory until [`Space::store_groups`].

use crate::Result;
use anyhow::{Context, ensure};
use luna_format::ag::{self, AG_BITMAP_UNINIT, AgHeader, BITS_PER_BITMAP, SEGMENT_BLOCKS, SegmentType};
use luna_format::superblock::{self, Superblock};
use luna_format::{BLOCK_U64, Block, BlockNo, HEADER_BYTES, Kind, Stamp, VolumeId};
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Luna keeps one segment in this many for metadata.
const RESERVE_DIVISOR: u64 = 20;
const BITMAP_BYTES: usize = BITS_PER_BITMAP as usize / 8;

struct Group {
    header: Box<Block>,
    fields: AgHeader,
    bitmap: Vec<u8>,
}

impl Group {
    /// Makes free blocks used, and used blocks free.
    fn flip(&mut self, mut blocks: Range<u64>) {
        while !blocks.is_empty() {
            let shift = blocks.start % 8;
            let count = (8 - shift).min(blocks.end - blocks.start);
            self.bitmap[blocks.start as usize / 8] ^= u8::MAX >> (8 - count) << shift;
            blocks.start += count;
        }
    }
}

pub(super) struct Space {
    file: File,
    volume: VolumeId,
    pub(super) superblock: Superblock,
    changed: BTreeMap<u64, Group>,
    /// The runs that are still to be allocated. None crosses the end of a group.
    for_data: VecDeque<Range<BlockNo>>,
    for_metadata: VecDeque<Range<BlockNo>>,
}

fn take_front(runs: &mut VecDeque<Range<BlockNo>>, max_blocks: u64) -> Result<Range<BlockNo>> {
    let run = runs.pop_front().context("the volume is too small for this history")?;
    let end = run.end.min(run.start + max_blocks);
    if end < run.end {
        runs.push_front(end..run.end);
    }
    Ok(run.start..end)
}

impl Space {
    pub(super) fn open(lun: &Path) -> Result<Self> {
        let file = File::options().read(true).write(true).open(lun)?;
        let mut first = Block::zeroed();
        file.read_exact_at(&mut first.0, 0)?;
        let (volume, _, superblock) = superblock::read(&first, 0)?;
        let mut space =
            Self { file, volume, superblock, changed: BTreeMap::new(), for_data: VecDeque::new(), for_metadata: VecDeque::new() };
        for (start, blocks) in (0..superblock.ag_count).map(|number| superblock.ag_region(number)) {
            let header = space.read(start)?;
            let segments = blocks / SEGMENT_BLOCKS;
            for segment in (0..segments).filter(|segment| ag::segment(&header.0, *segment) == SegmentType::Free) {
                let runs = if segment < segments - segments / RESERVE_DIVISOR { &mut space.for_data } else { &mut space.for_metadata };
                let at = start + segment * SEGMENT_BLOCKS;
                match runs.back_mut() {
                    Some(last) if last.end == at => last.end += SEGMENT_BLOCKS,
                    _ => runs.push_back(at..at + SEGMENT_BLOCKS),
                }
            }
        }
        Ok(space)
    }

    pub(super) fn read(&self, address: BlockNo) -> Result<Block> {
        let mut block = Block::zeroed();
        self.file.read_exact_at(&mut block.0, address * BLOCK_U64)?;
        Ok(block)
    }

    /// Writes the next version of a block.
    pub(super) fn write(&self, block: &mut Block, kind: Kind, address: BlockNo, owner: u64) -> Result {
        let version = block.header().version + 1;
        luna_format::seal(block, &Stamp { kind, volume: self.volume, block: address, owner, version, writer: 0, epoch: 0 });
        Ok(self.file.write_all_at(&block.0, address * BLOCK_U64)?)
    }

    pub(super) fn has_data_room(&self) -> bool {
        !self.for_data.is_empty()
    }

    /// Allocates the next data blocks. There are fewer than `max_blocks` where a run of empty segments ends.
    pub(super) fn allocate_data(&mut self, max_blocks: u64) -> Result<Range<BlockNo>> {
        let run = take_front(&mut self.for_data, max_blocks)?;
        self.mark_used(run.clone(), SegmentType::Data)?;
        Ok(run)
    }

    pub(super) fn allocate_metadata(&mut self) -> Result<BlockNo> {
        let run = take_front(&mut self.for_metadata, 1)?;
        self.mark_used(run.clone(), SegmentType::Meta)?;
        Ok(run.start)
    }

    /// Frees a short run of data blocks, which can empty only the segment in which it begins.
    pub(super) fn free_data(&mut self, run: Range<BlockNo>) -> Result {
        let (group, blocks) = self.locate(run)?;
        let segment = blocks.start / SEGMENT_BLOCKS;
        group.fields.free += blocks.end - blocks.start;
        group.flip(blocks);
        if group.bitmap.chunks(SEGMENT_BLOCKS as usize / 8).nth(segment as usize).is_some_and(|bits| bits.iter().all(|byte| *byte == 0)) {
            ag::set_segment(&mut group.header.0, segment, SegmentType::Free);
        }
        Ok(())
    }

    fn mark_used(&mut self, run: Range<BlockNo>, kind: SegmentType) -> Result {
        let (group, blocks) = self.locate(run)?;
        let count = blocks.end - blocks.start;
        if kind == SegmentType::Meta {
            group.fields.free_meta += if blocks.start.is_multiple_of(SEGMENT_BLOCKS) { SEGMENT_BLOCKS } else { 0 };
            group.fields.free_meta -= count;
        }
        for segment in blocks.start / SEGMENT_BLOCKS..blocks.end.div_ceil(SEGMENT_BLOCKS) {
            ag::set_segment(&mut group.header.0, segment, kind);
        }
        group.fields.free -= count;
        group.flip(blocks);
        Ok(())
    }

    /// The group of a run, and the position of the run in it.
    fn locate(&mut self, run: Range<BlockNo>) -> Result<(&mut Group, Range<u64>)> {
        let number = self.superblock.ag_of(run.start).context("a block outside of the groups")?;
        let (start, _) = self.superblock.ag_region(number);
        if !self.changed.contains_key(&start) {
            self.changed.insert(start, self.load_group(start)?);
        }
        Ok((self.changed.get_mut(&start).context("the group is not loaded")?, run.start - start..run.end - start))
    }

    fn load_group(&self, start: BlockNo) -> Result<Group> {
        let header = Box::new(self.read(start)?);
        let fields: AgHeader = *header.view(HEADER_BYTES).context("no group header")?;
        let bitmaps = u64::from(fields.bitmaps);
        let mut group = Group { header, fields, bitmap: vec![0; bitmaps as usize * BITMAP_BYTES] };
        if fields.flags & AG_BITMAP_UNINIT == 0 {
            for (bits, address) in group.bitmap.chunks_mut(BITMAP_BYTES).zip(start + 1..) {
                bits.copy_from_slice(&self.read(address)?.0[HEADER_BYTES..]);
            }
        } else {
            ensure!(fields.index > 0, "the group of the root directory has no bitmaps");
            group.flip(0..1 + bitmaps);
            group.flip(fields.blocks..bitmaps * BITS_PER_BITMAP);
            group.fields.flags &= !AG_BITMAP_UNINIT;
        }
        Ok(group)
    }

    pub(super) fn store_groups(mut self) -> Result {
        for (start, Group { mut header, fields, bitmap }) in std::mem::take(&mut self.changed) {
            for (bits, address) in bitmap.chunks(BITMAP_BYTES).zip(start + 1..) {
                let mut block = self.read(address)?;
                block.0[HEADER_BYTES..].copy_from_slice(bits);
                self.write(&mut block, Kind::AgBitmap, address, fields.index)?;
            }
            *header.view_mut(HEADER_BYTES).context("no group header")? = fields;
            self.write(&mut header, Kind::AgHeader, start, fields.index)?;
        }
        Ok(())
    }
}
