//! Finds the group headers of a volume without knowing its layout, and erases them.
//!
//! Group headers are spread over the whole volume, so some of them survive whatever overwrites both ends of a LUN. Each names its volume, its
//! group and its own address. A header that lies elsewhere is no proof of a layout: it belongs to a volume on several LUNs, to a volume
//! inside a disk image or partition, or to a journal record.

use crate::groups::in_parallel;
use luna_format::ag::{AgHeader, BITS_PER_BITMAP, SEGMENT_BLOCKS};
use luna_format::group_copy::{self, GroupCopy};
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_U64, Block, BlockNo, Expect, HEADER_BYTES, Kind, MAX_SLOTS, VolumeId, ag, geometry, open};
use luna_lun::{Disk, Durability, LunError};
use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

const MIB_BLOCKS: u64 = SEGMENT_BLOCKS;
const GIB_BLOCKS: u64 = 1024 * MIB_BLOCKS;
/// The journals of every volume end before this address.
const MAX_GROUPS_START: BlockNo = 4 * GIB_BLOCKS + 256 * MIB_BLOCKS;
/// Only volumes that were created larger than this have groups of more than 1 GiB.
const MAX_BLOCKS_WITH_USUAL_GROUPS: u64 = 16 * 1024 * GIB_BLOCKS;

/// A valid group header that was found on a LUN.
#[derive(Clone, Debug)]
pub struct Trace {
    /// Where it was read.
    pub position: BlockNo,
    /// Where it says that it belongs in its volume.
    pub address: BlockNo,
    /// Its volume.
    pub volume: VolumeId,
    /// Its fields.
    pub group: AgHeader,
    /// The whole block.
    pub block: Block,
}

/// Where the groups of a volume lie.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Grid {
    /// The volume.
    pub volume: VolumeId,
    /// The first block of group 0.
    pub start: BlockNo,
    /// The length of a group.
    pub group_blocks: u64,
}

impl Grid {
    /// The groups that `sb` describes.
    pub fn of(volume: VolumeId, sb: &Superblock) -> Self {
        Self { volume, start: sb.ag_start, group_blocks: sb.ag_blocks }
    }

    /// How many groups can begin on this disk.
    pub fn room(&self, disk: &dyn Disk) -> u64 {
        size_blocks(disk).saturating_sub(self.start).div_ceil(self.group_blocks)
    }

    /// The header of a group, if it is intact and at its own address.
    pub fn header(&self, disk: &dyn Disk, group: u64) -> Result<Option<Trace>, LunError> {
        let position = group.saturating_mul(self.group_blocks).saturating_add(self.start);
        Ok(read(disk, position)?.filter(|trace| trace.volume == self.volume && trace.address == position && trace.group.index == group))
    }

    /// The newest superblock copy in the group headers.
    pub fn newest_copy(&self, disk: &dyn Disk) -> Result<Option<GroupCopy>, LunError> {
        let mut copies = Vec::new();
        for group in (0..u64::BITS).map(|shift| 1 << shift).take_while(|group| *group < self.room(disk)) {
            let copy = self.header(disk, group)?.and_then(|trace| GroupCopy::read(&trace.block));
            copies.extend(copy.filter(|copy| Self::of(self.volume, &copy.sb) == *self && group_copy::belongs_in(&copy.sb, group)));
        }
        Ok(copies.into_iter().max_by_key(|copy| (copy.version, copy.level)))
    }

    /// Erases all headers, without a flush.
    pub(crate) fn erase(&self, disk: &dyn Disk) -> Result<(), LunError> {
        in_parallel(0..self.room(disk), &|group| self.header(disk, group)?.map_or(Ok(()), |trace| trace.erase(disk)))
    }
}

impl Trace {
    /// The groups that this header is one of. `None` if it is not at its own address, or nothing confirms the length of a group.
    pub fn grid(&self, disk: &dyn Disk) -> Result<Option<Grid>, LunError> {
        if self.position != self.address {
            return Ok(None);
        }
        let index = self.group.index;
        let with_length = |group_blocks: u64| {
            let start = self.address.checked_sub(index.checked_mul(group_blocks)?)?;
            Some(Grid { volume: self.volume, start, group_blocks })
        };
        // The last group may be shorter than the others, but it has the same number of bitmaps.
        let longest = (u64::from(self.group.bitmaps) * BITS_PER_BITMAP).min(ag::MAX_BLOCKS);
        let shortest = self.group.blocks.max(longest.saturating_sub(BITS_PER_BITMAP)).max(1).checked_next_multiple_of(MIB_BLOCKS);
        for grid in (shortest.unwrap_or(u64::MAX)..=longest).step_by(MIB_BLOCKS as usize).filter_map(with_length) {
            for neighbor in [index.checked_sub(1), index.checked_add(1)].into_iter().flatten() {
                if grid.header(disk, neighbor)?.is_some() {
                    return Ok(Some(grid));
                }
            }
        }
        let copied = GroupCopy::read(&self.block).map(|copy| copy.sb).filter(|sb| sb.check(0).is_ok());
        let has_this_group = |sb: &Superblock| index < sb.ag_count && sb.ag_region(index) == (self.address, self.group.blocks);
        Ok(copied.into_iter().chain(new_layouts(disk).flat_map(both_forms)).find(has_this_group).map(|sb| Grid::of(self.volume, &sb)))
    }

    fn erase(&self, disk: &dyn Disk) -> Result<(), LunError> {
        disk.write_at(&Block::zeroed().0, self.position * BLOCK_U64, Durability::Plain)
    }
}

/// The group header at this position, of any volume. An unreadable sector counts as none, and so does a chunk that the map gives no location.
pub fn read(disk: &dyn Disk, position: BlockNo) -> Result<Option<Trace>, LunError> {
    if position >= size_blocks(disk) {
        return Ok(None);
    }
    let mut block = Block::zeroed();
    match disk.read_at(&mut block.0, position * BLOCK_U64) {
        Err(LunError::Io { .. } | LunError::Usage(_)) => return Ok(None),
        result => result?,
    }
    let header = block.header();
    let expect = Expect { kind: Kind::AgHeader, volume: header.volume, block: header.block, owner: None };
    let group = open(&block, &expect).ok().and_then(|_| block.view::<AgHeader>(HEADER_BYTES).copied());
    Ok(group.map(|group| Trace { position, address: header.block, volume: header.volume, group, block }))
}

/// Whether the LUN holds group headers of any Luna volume. Reads about a thousand blocks.
pub fn has_traces(disk: &dyn Disk) -> Result<bool, LunError> {
    Ok(!read_all(disk, likely_positions(disk))?.is_empty())
}

/// Searches more thoroughly than [`has_traces`], and returns the headers that it finds. These are samples, not all of them.
pub fn search(disk: &dyn Disk) -> Result<Vec<Trace>, LunError> {
    let size = size_blocks(disk);
    let bases = std::iter::successors(Some(GIB_BLOCKS / 2), |base| base.checked_mul(2)).take_while(|base| *base < size);
    let mut positions = likely_positions(disk);
    positions.extend(bases.chain([0]).flat_map(|base| window(base, size)));
    read_all(disk, positions)
}

/// Erases the headers that [`search`] can find, so that no repair takes them for those of a later volume. Does not flush.
pub(crate) fn erase(disk: &dyn Disk) -> Result<(), LunError> {
    if !has_traces(disk)? {
        return Ok(());
    }
    for trace in search(disk)? {
        // The grid of an earlier trace may have included this one.
        if read(disk, trace.position)?.is_some() {
            trace.grid(disk)?.map_or_else(|| trace.erase(disk), |grid| grid.erase(disk))?;
        }
    }
    Ok(())
}

/// The layouts that `luna mkfs` can give a LUN of this size before padding, one for each number of slots.
pub fn new_layouts(disk: &dyn Disk) -> impl Iterator<Item = Superblock> + use<> {
    let bytes = disk.geometry().size_bytes;
    (1..=u32::from(MAX_SLOTS)).filter_map(move |slots| geometry::plan(bytes, slots))
}

/// A layout as earlier releases make it, and padded.
fn both_forms(compact: Superblock) -> impl Iterator<Item = Superblock> {
    std::iter::once(compact).chain(geometry::padded(&compact))
}

fn size_blocks(disk: &dyn Disk) -> u64 {
    disk.geometry().size_bytes / BLOCK_U64
}

fn likely_positions(disk: &dyn Disk) -> BTreeSet<BlockNo> {
    let size = size_blocks(disk);
    let some_groups = |sb: Superblock| [sb.ag_count / 2, sb.ag_count - 1].map(|group| sb.ag_region(group).0);
    let mut positions: BTreeSet<BlockNo> = new_layouts(disk).flat_map(both_forms).flat_map(some_groups).collect();
    // A volume that has grown has the layout of its original size, which is unknown.
    positions.extend(window(size / 2, size));
    // The LUN may have been enlarged while the volume was not, so look near its start too.
    positions.extend(steps((size / 8).min(MAX_GROUPS_START), 4 * MIB_BLOCKS, GIB_BLOCKS));
    positions
}

/// Positions from `base` on, among which every layout has a group header. The longer the groups are, the coarser is their alignment.
fn window(base: BlockNo, lun_blocks: u64) -> impl Iterator<Item = BlockNo> {
    let longest_group = if lun_blocks > MAX_BLOCKS_WITH_USUAL_GROUPS { ag::MAX_BLOCKS } else { 0 };
    steps(base, MIB_BLOCKS, GIB_BLOCKS / 2).chain(steps(base, 2 * MIB_BLOCKS, GIB_BLOCKS)).chain(steps(
        base,
        128 * MIB_BLOCKS,
        longest_group,
    ))
}

fn steps(base: BlockNo, step: u64, length: u64) -> impl Iterator<Item = BlockNo> {
    let first = base.next_multiple_of(step);
    (first..first + length).step_by(step as usize)
}

fn read_all(disk: &dyn Disk, positions: BTreeSet<BlockNo>) -> Result<Vec<Trace>, LunError> {
    let positions: Vec<BlockNo> = positions.range(..size_blocks(disk)).copied().collect();
    let found = Mutex::new(Vec::new());
    in_parallel::<LunError>(0..positions.len() as u64, &|index| {
        let trace = read(disk, positions[index as usize])?;
        found.lock().unwrap_or_else(PoisonError::into_inner).extend(trace);
        Ok(())
    })?;
    let mut found = found.into_inner().unwrap_or_else(PoisonError::into_inner);
    found.sort_by_key(|trace| trace.position);
    Ok(found)
}
