//! Works out the layout of a volume that has no superblock copy left.
//!
//! The group headers give the position and length of the groups. The regions before them depend on the number of slots and on the size that
//! the LUN had at `luna mkfs`. So this tries every layout that `luna mkfs` can produce, and drops those that a surviving block
//! contradicts. Of the rest, it takes the one that leaves the least unexplained.

use super::plan::{header_of, scan};
use crate::raw_blocks::read_block;
use luna_format::geometry::{self, MAP_BLOCKS, MAX_JOURNAL_BLOCKS, Shape};
use luna_format::inode::{Inode, is_dir};
use luna_format::superblock::{CHUNK_SHIFTS, Superblock};
use luna_format::{BLOCK_U64, Block, HEADER_BYTES, Header, Kind, MAX_SLOTS, ag, peek};
use luna_label::traces::{Grid, Trace, new_layouts};
use luna_lun::{Disk, LunError};

/// The default of `luna mkfs`, and so the best guess.
const USUAL_SLOTS: u32 = 16;

/// The surviving blocks whose addresses depend on the layout.
struct Evidence {
    /// Heartbeats, registers, records and journal headers.
    headers: Vec<Header>,
    /// For each block that can be the orphan directory of a slot: whether it is one. `None` if it is not a valid block.
    orphan_directories: Vec<Option<bool>>,
}

impl Evidence {
    fn read(disk: &dyn Disk, grid: Grid) -> Result<Self, LunError> {
        let mut headers = Vec::new();
        scan(disk, 0..grid.start, &mut |address, bytes| {
            let depends_on_layout = |header: &Header| {
                matches!(Kind::from_u16(header.kind), Some(Kind::Beat | Kind::Paxos | Kind::Record | Kind::JournalHeader))
            };
            if header_of(bytes, grid.volume).is_some_and(|header| depends_on_layout(&header)) {
                headers.extend(Block::from_slice(bytes).and_then(|block| peek(&block, &grid.volume, address).ok()));
            }
        })?;
        let first_orphan_directory = grid.start + 1 + ag::bitmaps_for(grid.group_blocks) + 1;
        let mut orphan_directories = Vec::new();
        for address in first_orphan_directory..first_orphan_directory + u64::from(MAX_SLOTS) {
            let block = read_block(disk, address)?;
            let is_own_parent = block.view::<Inode>(HEADER_BYTES).is_some_and(|inode| is_dir(inode.mode) && inode.parent == address);
            orphan_directories
                .push(peek(&block, &grid.volume, address).ok().map(|header| header.kind == Kind::Inode as u16 && is_own_parent));
        }
        Ok(Self { headers, orphan_directories })
    }

    fn allows(&self, sb: &Superblock) -> bool {
        let is_in_place = |header: &Header| {
            let is_slot = header.owner < u64::from(sb.slots);
            match Kind::from_u16(header.kind) {
                Some(Kind::Beat) => is_slot,
                Some(Kind::Paxos) => is_slot && header.block == sb.px_start + header.owner,
                Some(Kind::Record) => header.block == sb.log_start + header.owner % sb.log_blocks,
                _ => is_slot && header.block == sb.journal_start + header.owner * sb.journal_blocks,
            }
        };
        let agrees = |(slot, is_one): (u32, &Option<bool>)| is_one.is_none_or(|is_one| is_one == (slot < sb.slots));
        self.headers.iter().all(is_in_place) && (0..).zip(&self.orphan_directories).all(agrees)
    }

    /// How many journal headers and orphan directories of `sb` are missing although an earlier one has survived. An accident overwrites one
    /// range from the start, so the right layout normally has no such gap.
    fn gaps(&self, sb: &Superblock) -> usize {
        let has_journal = |slot: u64| self.headers.iter().any(|header| header.kind == Kind::JournalHeader as u16 && header.owner == slot);
        let journals = (0..u64::from(sb.slots)).map(has_journal);
        let directories = self.orphan_directories.iter().take(sb.slots as usize).map(Option::is_some);
        journals.chain(directories).skip_while(|has_survived| !has_survived).filter(|has_survived| !has_survived).count()
    }

    /// The length of a journal, if the first one begins at `journal_start`: the one that a header implies, or else the longest that fits.
    fn journal_blocks(&self, journal_start: u64, slots: u32, grid: Grid) -> u64 {
        match self.headers.iter().find(|header| header.kind == Kind::JournalHeader as u16 && header.owner > 0) {
            Some(header) => header.block.saturating_sub(journal_start) / header.owner,
            None => (grid.start.saturating_sub(journal_start) / u64::from(slots)).min(MAX_JOURNAL_BLOCKS),
        }
    }
}

/// The layout of the volume with these groups, of which `last` is the last that has a header. Identities and keys are left empty.
pub(super) fn infer(disk: &dyn Disk, grid: Grid, last: &Trace) -> Result<Option<Superblock>, LunError> {
    let evidence = Evidence::read(disk, grid)?;
    let lun_blocks = disk.geometry().size_bytes / BLOCK_U64;
    let mut never_grown: Vec<Superblock> = new_layouts(disk).collect();
    never_grown.sort_by_key(|sb| sb.slots.abs_diff(USUAL_SLOTS));
    let usual_map_blocks = never_grown.first().map_or(0, |sb| sb.map_blocks);

    let mut shapes = Vec::new();
    for slots in 1..=u32::from(MAX_SLOTS) {
        for chunk_shift in CHUNK_SHIFTS.rev() {
            for map_blocks in MAP_BLOCKS {
                let shape = Shape { slots, map_blocks, chunk_shift, journal_blocks: 0, group_blocks: grid.group_blocks };
                shapes.push(Shape { journal_blocks: evidence.journal_blocks(shape.journal_start(), slots, grid), ..shape });
            }
        }
    }
    // The sort is stable, so larger chunks come first. They leave the map the most room.
    shapes.sort_by_key(|shape| (shape.slots.abs_diff(USUAL_SLOTS), shape.map_blocks.abs_diff(usual_map_blocks)));
    let grown: Vec<Superblock> = shapes.iter().filter_map(|shape| geometry::of_shape(shape, lun_blocks)).collect();
    // Earlier releases did not pad, so both forms of each layout exist.
    let layouts =
        [&never_grown, &grown].into_iter().flat_map(|compact| compact.iter().copied().chain(compact.iter().filter_map(geometry::padded)));

    let is_possible = |sb: &Superblock| Grid::of(grid.volume, sb) == grid && evidence.allows(sb);
    let possible = layouts.filter(is_possible).filter_map(|sb| with_last_group(&sb, last, lun_blocks));
    Ok(possible.min_by_key(|sb| (evidence.gaps(sb), !has_matching_journals(sb))))
}

/// Whether `luna mkfs` gives journals of this length to a volume with these chunks. A length between the limits reveals the original size.
fn has_matching_journals(sb: &Superblock) -> bool {
    let step = 8 * u64::from(sb.slots);
    let smallest = sb.journal_blocks * step;
    let has_same_chunks = |blocks: u64| geometry::plan(blocks * BLOCK_U64, sb.slots).is_some_and(|new| new.chunk_shift == sb.chunk_shift);
    sb.journal_blocks == MAX_JOURNAL_BLOCKS || has_same_chunks(smallest) || has_same_chunks(smallest + step - 1)
}

/// `sb` with the size that the last surviving group header implies. If that group has the full length, the headers of further groups may
/// have been overwritten, so the volume takes the whole LUN.
pub(super) fn with_last_group(sb: &Superblock, last: &Trace, lun_blocks: u64) -> Option<Superblock> {
    let end = last.address + last.group.blocks;
    let is_full_length = last.group.blocks == sb.ag_blocks;
    let fits = |sized: &Superblock| if is_full_length { sized.groups_end() >= end } else { sized.groups_end() == end };
    [lun_blocks, end + 1].into_iter().filter_map(|blocks| geometry::with_size(sb, blocks)).find(fits)
}
