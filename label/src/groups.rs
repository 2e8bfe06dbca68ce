//! Writes empty allocation groups: those of a new volume, and those that a volume gets when it grows.

use std::sync::atomic::{AtomicU64, Ordering};

use luna_format::group_copy::{self, GroupCopy};
use luna_format::superblock::Superblock;
use luna_format::{BLOCK_U64, Block, BlockNo, HEADER_BYTES, Kind, Stamp, VolumeId, ag};
use luna_lun::{Disk, Durability, LunError};

/// Threads that write group headers.
const WRITERS: usize = 16;

/// Why groups were not added: a write failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot write the new groups; the volume keeps its size: {0}")]
pub struct GroupsError(#[from] LunError);

/// Creates groups before a larger superblock includes them (`luna grow`). First clears the first segment of each group, which is for
/// metadata: if the LUN was longer at an earlier time, old blocks of this volume may be there. Their versions may be higher than those in a
/// journal, and replay would keep them instead of the new blocks.
pub fn add_groups(disk: &dyn Disk, volume: VolumeId, sb: &Superblock, groups: std::ops::Range<u64>) -> Result<(), GroupsError> {
    in_parallel(groups, &|n| {
        let (start, blocks) = sb.ag_region(n);
        disk.write_zeroes(start * BLOCK_U64, blocks.min(ag::SEGMENT_BLOCKS) * BLOCK_U64)?;
        write_header(disk, volume, sb, n)
    })?;
    Ok(disk.flush()?)
}

/// Calls `work` for each number, on several threads. Returns the first error.
pub fn in_parallel<E: Send>(range: std::ops::Range<u64>, work: &(dyn Fn(u64) -> Result<(), E> + Sync)) -> Result<(), E> {
    let next = AtomicU64::new(range.start);
    let one = || {
        loop {
            let n = next.fetch_add(1, Ordering::Relaxed);
            if n >= range.end {
                return Ok(());
            }
            work(n)?;
        }
    };
    let threads = WRITERS.min(range.end.saturating_sub(range.start) as usize);
    std::thread::scope(|s| {
        let all: Vec<_> = (0..threads).map(|_| s.spawn(one)).collect();
        all.into_iter().try_for_each(|t| t.join().unwrap_or_else(|e| std::panic::resume_unwind(e)))
    })
}

/// The header of group `n` of a new volume. Only group 0 gets bitmaps; the flag in the other headers says that theirs were never written.
pub fn group_header(sb: &Superblock, n: u64) -> ag::AgHeader {
    let (_, blocks) = sb.ag_region(n);
    let bitmaps = sb.bitmaps();
    let own = 1 + bitmaps + if n == 0 { 1 + u64::from(sb.slots) } else { 0 };
    ag::AgHeader {
        index: n,
        blocks,
        free: blocks - own,
        version_floor: 0,
        bitmaps: bitmaps as u32,
        flags: if n == 0 { 0 } else { ag::AG_BITMAP_UNINIT },
        free_meta: blocks.min(ag::SEGMENT_BLOCKS) - own,
        reserved: [0; 2],
    }
}

/// The block with the header of the empty group `n`.
pub fn header_block(volume: VolumeId, sb: &Superblock, n: u64) -> Block {
    let mut b = Block::zeroed();
    if let Some(h) = b.view_mut::<ag::AgHeader>(HEADER_BYTES) {
        *h = group_header(sb, n);
    }
    ag::set_segment(&mut b.0, 0, ag::SegmentType::Meta);
    if group_copy::belongs_in(sb, n) {
        GroupCopy::initial(sb).write(&mut b);
    }
    seal(volume, &mut b, Kind::AgHeader, sb.ag_region(n).0, n);
    b
}

/// Writes the header of the empty group `n`, without a flush.
pub fn write_header(disk: &dyn Disk, volume: VolumeId, sb: &Superblock, n: u64) -> Result<(), LunError> {
    let b = header_block(volume, sb, n);
    disk.write_at(&b.0, sb.ag_region(n).0 * BLOCK_U64, Durability::Plain)
}

/// Seals the first version of a block.
pub fn seal(volume: VolumeId, b: &mut Block, kind: Kind, block: BlockNo, owner: u64) {
    luna_format::seal(b, &Stamp { kind, volume, block, owner, version: 1, writer: 0, epoch: 0 });
}
