//! Computes where the regions of a new or growing volume lie, from the size of the LUN. Pure arithmetic.

use crate::{BLOCK_U64, BlockNo, ag, superblock::*};

/// Possible sizes of the region that is reserved for the map of a volume on several LUNs. The map has room for thirty
/// times the size of the new volume, or for 250 TiB.
pub const MAP_BLOCKS: [u64; 7] = [256, 512, 1024, 2048, 4096, 8192, 16384];
/// Address of the first heartbeat block.
const FIRST_BEAT: BlockNo = 8;
const LOG_BLOCKS: u64 = 1024;
/// Maximum length of a journal in blocks: 64 MiB.
pub const MAX_JOURNAL_BLOCKS: u64 = 16384;

/// Minimum size of a LUN in bytes: 64 MiB.
pub const MIN_BYTES: u64 = 64 << 20;

/// Installers and `dd` mostly overwrite the start of a LUN, and an image whose inode lies there is lost even if its data is intact. So the
/// groups begin no earlier than this: 256 MiB.
const MIN_GROUPS_START: BlockNo = (256 << 20) / BLOCK_U64;
/// Smaller volumes cannot spare the space before that: 16 GiB.
const MIN_PADDED_BLOCKS: u64 = (16 << 30) / BLOCK_U64;

/// `compact` with unused space between its journals and its groups. `None` if it needs none, or is too small. Every release accepts such a
/// layout, because it takes the start of the groups from the superblock.
pub fn padded(compact: &Superblock) -> Option<Superblock> {
    if compact.total_blocks < MIN_PADDED_BLOCKS || compact.ag_start >= MIN_GROUPS_START {
        return None;
    }
    let padding = MIN_GROUPS_START - compact.ag_start;
    let root_ino = compact.root_ino + padding;
    let orphan_ino = compact.orphan_ino + padding;
    with_size(&Superblock { ag_start: MIN_GROUPS_START, root_ino, orphan_ino, ..*compact }, compact.total_blocks)
}

/// Computes the layout of a volume of `bytes` for `slots` hosts; `None` if the LUN is too small. The result passes
/// [`Superblock::check`]. The caller must fill in identity, label, secrets and times.
pub fn plan(bytes: u64, slots: u32) -> Option<Superblock> {
    let total = bytes / BLOCK_U64;
    if bytes < MIN_BYTES || slots == 0 || slots > u32::from(crate::MAX_SLOTS) {
        return None;
    }
    let n = u64::from(slots);
    let mut sb = Superblock::empty();
    sb.format_version = FORMAT_VERSION;
    sb.checksum_type = CHECKSUM_CRC32;
    sb.block_bytes = BLOCK_U64 as u32;
    sb.slots = slots;
    sb.total_blocks = total;
    sb.map_blocks = MAP_BLOCKS.into_iter().find(|n| *n >= total / 65536).unwrap_or(MAP_BLOCKS[6]);
    place_front(&mut sb);

    // About a thousandth of the volume, so that little space is left unused at the end.
    sb.chunk_shift = (total / 1024).clamp(1 << CHUNK_SHIFTS.start(), 1 << CHUNK_SHIFTS.end()).ilog2();
    let chunk = 1 << sb.chunk_shift;
    sb.journal_start = (sb.copy_block + 1).next_multiple_of(chunk);

    // All journals together take an eighth of the volume, each 1 to 64 MiB.
    sb.journal_blocks = (total / 8 / n).clamp(256, MAX_JOURNAL_BLOCKS);
    sb.ag_start = (sb.journal_start + n * sb.journal_blocks).next_multiple_of(chunk);
    let usable = (total - 1).checked_sub(sb.ag_start).map(|u| u / chunk * chunk).filter(|u| *u >= 8 * ag::SEGMENT_BLOCKS)?;
    // Groups have 1 GiB, or more on volumes above 16 TiB. Small volumes are divided into about four groups.
    let want = (usable / 16384).clamp(1 << 18, ag::MAX_BLOCKS).min(usable / 4);
    sb.ag_blocks = want.next_multiple_of(chunk).min(ag::MAX_BLOCKS);
    sb.ag_count = groups(usable, sb.ag_blocks);
    sb.segment_blocks = ag::SEGMENT_BLOCKS;
    sb.root_ino = sb.ag_start + 1 + sb.bitmaps();
    sb.orphan_ino = sb.root_ino + 1;
    sb.check(0).ok()?;
    Some(sb)
}

/// The choices that [`plan`] makes. All addresses follow from them, and none of them changes when the volume grows.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// See [`Superblock::slots`].
    pub slots: u32,
    /// See [`Superblock::map_blocks`].
    pub map_blocks: u64,
    /// See [`Superblock::chunk_shift`].
    pub chunk_shift: u32,
    /// See [`Superblock::journal_blocks`].
    pub journal_blocks: u64,
    /// See [`Superblock::ag_blocks`].
    pub group_blocks: u64,
}

impl Shape {
    /// The first block of the journals.
    pub fn journal_start(&self) -> BlockNo {
        let mut sb = Superblock { slots: self.slots, map_blocks: self.map_blocks, ..Superblock::empty() };
        place_front(&mut sb);
        (sb.copy_block + 1).next_multiple_of(1 << self.chunk_shift)
    }
}

/// The layout of a volume of this shape that has grown to `blocks`; `None` if there is no such volume.
pub fn of_shape(shape: &Shape, blocks: u64) -> Option<Superblock> {
    let Shape { slots, map_blocks, chunk_shift, journal_blocks, group_blocks } = *shape;
    if !(256..=MAX_JOURNAL_BLOCKS).contains(&journal_blocks) || group_blocks == 0 {
        return None;
    }
    let template = plan(blocks.checked_mul(BLOCK_U64)?, slots)?;
    let mut sb = Superblock { map_blocks, chunk_shift, journal_blocks, ag_blocks: group_blocks, ..template };
    place_front(&mut sb);
    sb.journal_start = shape.journal_start();
    sb.ag_start = (sb.journal_start + u64::from(slots) * journal_blocks).next_multiple_of(1 << chunk_shift);
    sb.root_ino = sb.ag_start + 1 + sb.bitmaps();
    sb.orphan_ino = sb.root_ino + 1;
    with_size(&sb, blocks)
}

/// Number of groups in `usable` blocks. Leaves out a last group of less than 4 segments.
fn groups(usable: u64, blocks: u64) -> u64 {
    let rest = usable % blocks;
    usable / blocks + u64::from(rest >= 4 * ag::SEGMENT_BLOCKS || usable < blocks)
}

/// The layout after the LUN has grown to `bytes`; `None` if the volume gains no space.
pub fn grown(old: &Superblock, bytes: u64) -> Option<Superblock> {
    let mut sb = Superblock { total_blocks: (bytes / BLOCK_U64).max(old.total_blocks), ..*old };
    if sb.space_end() == old.space_end() {
        // The LUN has grown by less than a chunk, so the last superblock copy stays where it is.
        sb.total_blocks = old.total_blocks;
    }
    sb.ag_count = groups(sb.space_end() - sb.ag_start, sb.ag_blocks).max(old.ag_count);
    (sb != *old && sb.check(0).is_ok()).then_some(sb)
}

/// The layout of a new volume with the regions of `sb`, and as many groups as fit into `blocks`.
pub fn with_size(sb: &Superblock, blocks: u64) -> Option<Superblock> {
    let mut sb = Superblock { total_blocks: blocks, ..*sb };
    sb.ag_count = groups(sb.space_end().checked_sub(sb.ag_start)?, sb.ag_blocks);
    sb.check(0).is_ok().then_some(sb)
}

/// Space for groups that the volume gains if it grows to `bytes`, in bytes.
pub fn gain_bytes(sb: &Superblock, bytes: u64) -> u64 {
    grown(sb, bytes).map_or(0, |new| (new.groups_end() - sb.groups_end()) * BLOCK_U64)
}

/// Places everything up to the middle superblock copy. Depends only on the number of slots and the length of the map.
fn place_front(sb: &mut Superblock) {
    let n = u64::from(sb.slots);
    sb.beat_start = FIRST_BEAT;
    sb.px_start = sb.beat_start + n;
    sb.log_start = sb.px_start + n;
    sb.log_blocks = LOG_BLOCKS;
    sb.map_start = sb.log_start + sb.log_blocks;
    sb.mail_start = sb.map_start + sb.map_blocks;
    sb.mail_blocks = 64;
    sb.copy_block = sb.mail_start + u64::from(sb.slots) * sb.mail_blocks;
}

/// All addresses where mkfs may have put the middle superblock copy, for LUNs of any size.
pub fn middle_copies() -> impl Iterator<Item = BlockNo> {
    let at = |slots: u32, map_blocks| {
        let mut sb = Superblock { slots, map_blocks, ..Superblock::empty() };
        place_front(&mut sb);
        sb.copy_block
    };
    (1..=u32::from(crate::MAX_SLOTS)).flat_map(move |slots| MAP_BLOCKS.map(|map| at(slots, map)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_size_gives_a_valid_layout() {
        for shift in 26..=53 {
            for slots in [1, 2, 16, 64] {
                for odd in [0, 4096, 1 << 20] {
                    let bytes = (1u64 << shift) + odd;
                    if let Some(sb) = plan(bytes, slots) {
                        assert!(sb.check(0).is_ok());
                        assert!(middle_copies().any(|b| b == sb.copy_block));
                        assert!(bytes < 1 << 30 || sb.total_blocks - sb.space_end() <= sb.total_blocks / 1000, "{bytes}: the end is lost");
                        assert!(sb.ag_count <= 1 << 20, "{bytes} {slots}: {}", sb.ag_count);
                        assert_eq!((grown(&sb, bytes), gain_bytes(&sb, bytes)), (None, 0));
                        if let Some(more) = grown(&sb, bytes * 2) {
                            assert!(more.ag_count > sb.ag_count && more.space_end() > sb.space_end() + (sb.total_blocks * 9 / 10));
                            assert_eq!((more.ag_region(0), more.copy_block), (sb.ag_region(0), sb.copy_block));
                        } else {
                            assert!(bytes > 1 << 52, "{bytes} cannot grow");
                        }
                    } else {
                        assert!(bytes < 256 << 20, "{bytes} {slots} refused");
                    }
                }
            }
        }
    }

    /// The middle superblock copy is found by its computed address, so the layout for a given size must not change by accident.
    #[test]
    fn the_layout_of_typical_sizes_is_fixed() {
        let layout = |bytes| plan(bytes, 16).map(|sb| [sb.copy_block, sb.ag_start, sb.ag_blocks, sb.ag_count]);
        assert_eq!(layout(1 << 30), Some([2344, 35_328, 56_832, 4]));
        assert_eq!(layout(1 << 40), Some([6184, 294_912, 1 << 18, 1023]));
        assert_eq!(layout(64 << 40), Some([18_472, 294_912, 1 << 20, 16_384]));
    }

    #[test]
    fn another_size_changes_only_the_size_and_the_number_of_groups() {
        let sb = plan(10 << 30, 4).expect("large enough");
        let total_blocks = sb.ag_start + 3 * sb.ag_blocks + 1;
        assert_eq!(with_size(&sb, total_blocks), Some(Superblock { total_blocks, ag_count: 3, ..sb }));
        assert_eq!(with_size(&sb, sb.ag_start), None);
    }
}
