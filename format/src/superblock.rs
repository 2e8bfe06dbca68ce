//! The superblock: identity of the volume and addresses of all its regions.
//!
//! There are three copies: in the first block, before the journals and in the last block. One is enough to use the
//! volume. `group_copy.rs` describes further ones for repairs.
//!
//! Invariant: a superblock that [`read`] returns has passed [`Superblock::check`]: all regions are inside the volume,
//! in order and without overlap. Code that computes addresses relies on this. `geometry.rs` chooses the sizes.

use crate::{BLOCK_BYTES, Block, BlockNo, CheckError, Expect, Kind, MAX_SLOTS, Slot, Stamp, VolumeId, open, seal};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

/// The only format version that this release writes, and the newest that it reads.
pub const FORMAT_VERSION: u32 = 1;
/// Compatible feature: the first host that mounts the volume raises its feature level to the newest that this host supports.
pub const COMPAT_NEWEST_LEVEL: u64 = 1;
/// Compatible feature: hosts discard freed blocks, unless they mount with `nodiscard`.
pub const COMPAT_DISCARD: u64 = 1 << 1;
/// Compatible feature: discards destroy data on a LUN of the volume, so hosts send none, unless they mount with `discard=force`.
pub const COMPAT_UNSAFE_DISCARD: u64 = 1 << 2;
/// Incompatible feature: the volume has a map (`map::Map`), because it is or was on several LUNs.
pub const INCOMPAT_MAP: u64 = 1 << 1;
/// Incompatible feature: a repair is running or was interrupted. No host may mount the volume; `luna fsck -y` completes the repair.
pub const INCOMPAT_REPAIR: u64 = 1 << 2;
/// Incompatible feature: `luna resignature` is running or was interrupted, so the blocks carry two volume identities.
pub const INCOMPAT_RESIGNATURE: u64 = 1 << 3;
/// Address of the heartbeat of a running repair (`cluster::RepairBeat`); all zero if no repair is running.
pub const REPAIR_BEAT_BLOCK: BlockNo = 1;
/// Address of the first heartbeat of the last repair that got exclusive use of the volume.
pub const REPAIR_HOLDER_BLOCK: BlockNo = 2;
/// Incompatible features that this release supports. Bit 0 is reserved for snapshots.
pub const KNOWN_INCOMPAT: u64 = INCOMPAT_REPAIR | INCOMPAT_MAP | INCOMPAT_RESIGNATURE;
/// Read-only compatible features that this release supports.
pub const KNOWN_RO_COMPAT: u64 = 0;
/// Checksum type: CRC-32 as in Ethernet and zlib (polynomial 0x04C11DB7).
pub const CHECKSUM_CRC32: u32 = 1;
/// Allowed values of [`Superblock::chunk_shift`]: 1 MiB to 128 MiB.
pub const CHUNK_SHIFTS: std::ops::RangeInclusive<u32> = 8..=15;

/// Minimum size of the membership log in blocks. It must hold at least the newest record, the one before it and the next one.
pub const LOG_BLOCKS_MIN: u64 = 8;

/// Body of the superblock, at byte 64 of its block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Superblock {
    /// 64: see [`FORMAT_VERSION`].
    pub format_version: u32,
    /// 68: see [`CHECKSUM_CRC32`].
    pub checksum_type: u32,
    /// 72: features that a release may ignore if it does not know them.
    pub compat: u64,
    /// 80: features that a release must know to write to the volume.
    pub ro_compat: u64,
    /// 88: features that a release must know to use the volume at all.
    pub incompat: u64,
    /// 96: size of a block in bytes, 4096.
    pub block_bytes: u32,
    /// 100: number of slots, 1 to 64.
    pub slots: u32,
    /// 104: size of the volume in blocks.
    pub total_blocks: u64,
    /// 112: first heartbeat block; each slot has one.
    pub beat_start: u64,
    /// 120: first Paxos register; each slot has one.
    pub px_start: u64,
    /// 128: first block of the membership log.
    pub log_start: u64,
    /// 136: size of the membership log in blocks.
    pub log_blocks: u64,
    /// 144: first mailbox block.
    pub mail_start: u64,
    /// 152: mailbox blocks of each slot.
    pub mail_blocks: u64,
    /// 160: first journal block.
    pub journal_start: u64,
    /// 168: journal blocks of each slot.
    pub journal_blocks: u64,
    /// 176: address of the middle superblock copy, directly after the mailboxes.
    pub copy_block: u64,
    /// 184: first block of allocation group 0.
    pub ag_start: u64,
    /// 192: size of a group in blocks. The last group may be shorter, but has the bitmaps of a full one, so that it can grow.
    pub ag_blocks: u64,
    /// 200: number of groups.
    pub ag_count: u64,
    /// 208: size of a segment in blocks, 256.
    pub segment_blocks: u64,
    /// 216: inode number of the root directory.
    pub root_ino: u64,
    /// 224: inode number of the orphan directory of slot 0. Slot s has the s-th inode after it.
    pub orphan_ino: u64,
    /// 232: key of the hash of directory entry names.
    pub hash_key: [u8; 16],
    /// 248: creation time, nanoseconds since 1970.
    pub made_ns: i64,
    /// 256: shared secret of the TCP connections between the hosts.
    pub link_secret: [u8; 32],
    /// 288: first block of the map of a volume over several LUNs (`map::Map`). All zero as long as it is on one.
    pub map_start: u64,
    /// 296: size of this region in blocks.
    pub map_blocks: u64,
    /// 304: label, UTF-8, padded with zeroes.
    pub label: [u8; 64],
    /// 368: size of a chunk in blocks, as a power of two. Chunks are the unit for later moves between LUNs, so journals
    /// and groups start, and the groups end, at a multiple of a chunk.
    pub chunk_shift: u32,
    /// 372: always 0.
    pub lun_number: u32,
    /// 376: identity of the LUN on which the volume was made, different from the identity of the volume.
    pub lun_id: [u8; 16],
    /// 392: zero, except for the protective MBR at 446 to 511 (`mbr.rs`).
    pub reserved: [u8; 3704],
}
const _: () = assert!(size_of::<Superblock>() == BLOCK_BYTES - 64);
const _: () = assert!(std::mem::offset_of!(Superblock, label) == 304 - 64);
const _: () = assert!(std::mem::offset_of!(Superblock, reserved) == 392 - 64);

impl Superblock {
    /// A superblock with all fields zero, for mkfs to fill in.
    pub fn empty() -> Self {
        Self::new_zeroed()
    }

    /// Addresses of the three copies.
    pub fn copies(&self) -> [BlockNo; 3] {
        [0, self.copy_block, self.total_blocks - 1]
    }

    /// The label, without padding.
    pub fn label_text(&self) -> String {
        let end = self.label.iter().position(|b| *b == 0).unwrap_or(self.label.len());
        String::from_utf8_lossy(&self.label[..end]).into_owned()
    }

    /// Builds the copy for the address `block`. `volume` goes into the block header.
    pub fn seal(&self, volume: VolumeId, block: BlockNo, version: u64) -> Block {
        let mut b = Block::zeroed();
        b.0[64..].copy_from_slice(self.as_bytes());
        seal(&mut b, &Stamp { kind: Kind::Superblock, volume, block, owner: 0, version, writer: 0, epoch: 0 });
        b
    }

    /// First block and size in blocks of the journal of slot `s`.
    pub fn journal_region(&self, s: Slot) -> (BlockNo, u64) {
        (self.journal_start + u64::from(s) * self.journal_blocks, self.journal_blocks)
    }

    /// Addresses of all blocks that a journal may contain images of: the groups.
    pub fn homes(&self) -> std::ops::Range<BlockNo> {
        self.ag_start..self.space_end()
    }

    /// First block after the last group. The space after it is free for new groups.
    pub fn groups_end(&self) -> BlockNo {
        let (start, blocks) = self.ag_region(self.ag_count.saturating_sub(1));
        start + blocks
    }

    /// First block that groups can never use. It is followed by less than a chunk and the last superblock copy.
    pub fn space_end(&self) -> BlockNo {
        let space = (self.total_blocks - 1).saturating_sub(self.ag_start);
        self.ag_start + (space >> self.chunk_shift << self.chunk_shift)
    }

    /// Number of bitmap blocks in each group, even in a shorter last group.
    pub fn bitmaps(&self) -> u64 {
        crate::ag::bitmaps_for(self.ag_blocks)
    }

    /// Whether a repair is running or was interrupted ([`INCOMPAT_REPAIR`]).
    pub fn is_under_repair(&self) -> bool {
        self.incompat & INCOMPAT_REPAIR != 0
    }

    /// Whether the volume has a map ([`INCOMPAT_MAP`]).
    pub fn has_map(&self) -> bool {
        self.incompat & INCOMPAT_MAP != 0
    }

    /// Returns an error if the volume has features that this release cannot write.
    pub fn check_writable(&self) -> Result<(), CheckError> {
        match self.ro_compat & !KNOWN_RO_COMPAT {
            0 => Ok(()),
            found => Err(CheckError::Future { block: 0, what: "features that a writer must know", found, known: KNOWN_RO_COMPAT }),
        }
    }

    /// Inode number of the orphan directory of slot `s`.
    pub fn orphan_dir(&self, s: Slot) -> u64 {
        self.orphan_ino + u64::from(s)
    }

    /// The group that contains `block`; `None` outside of the groups.
    pub fn ag_of(&self, block: BlockNo) -> Option<u64> {
        self.room_of(block).filter(|ag| *ag < self.ag_count)
    }

    /// Whether the run is not empty, and both its first and its last block are in groups.
    pub fn is_in_groups(&self, start: BlockNo, len: u64) -> bool {
        let last = len.checked_sub(1).and_then(|more| start.checked_add(more));
        self.ag_of(start).is_some() && last.is_some_and(|l| self.ag_of(l).is_some())
    }

    /// Like [`Self::ag_of`], but also returns groups that do not exist yet. While a volume grows, other hosts may
    /// already use a newer superblock.
    pub fn room_of(&self, block: BlockNo) -> Option<u64> {
        (self.ag_start..self.space_end()).contains(&block).then(|| (block - self.ag_start) / self.ag_blocks)
    }

    /// First block and size in blocks of group `ag`.
    pub fn ag_region(&self, ag: u64) -> (BlockNo, u64) {
        let start = self.ag_start + ag * self.ag_blocks;
        (start, self.ag_blocks.min(self.space_end() - start))
    }

    /// All addresses in the superblock. If each is less than the size of the volume, below 2^51, sums with the bounded
    /// sizes cannot overflow.
    fn region_starts(&self) -> [BlockNo; 10] {
        [
            self.beat_start,
            self.px_start,
            self.log_start,
            self.map_start,
            self.mail_start,
            self.journal_start,
            self.copy_block,
            self.ag_start,
            self.root_ino,
            self.orphan_ino,
        ]
    }

    /// Checks that all regions are inside the volume and in order, and that all sizes are in range. `block` is the
    /// address, for the error.
    pub fn check(&self, block: BlockNo) -> Result<(), CheckError> {
        let bad = |what, found| Err(CheckError::Field { block, what, found });
        if self.format_version > FORMAT_VERSION {
            let found = u64::from(self.format_version);
            let known = u64::from(FORMAT_VERSION);
            return Err(CheckError::Future { block, what: "format", found, known });
        }
        if self.incompat & !KNOWN_INCOMPAT != 0 {
            return Err(CheckError::Future { block, what: "incompatible features", found: self.incompat, known: KNOWN_INCOMPAT });
        }
        if self.format_version == 0 || self.checksum_type != CHECKSUM_CRC32 || self.block_bytes as usize != BLOCK_BYTES {
            return bad("version, checksum type or block size", u64::from(self.format_version));
        }
        let slots = u64::from(self.slots);
        if slots == 0 || slots > u64::from(MAX_SLOTS) {
            return bad("number of slots", slots);
        }
        if self.total_blocks > 1 << 51
            || self.journal_blocks < 16
            || self.journal_blocks > 1 << 24
            || !(1..=1 << 16).contains(&self.mail_blocks)
            || !(2..=1 << 20).contains(&self.map_blocks)
            || !CHUNK_SHIFTS.contains(&self.chunk_shift)
            || !(LOG_BLOCKS_MIN..=1 << 20).contains(&self.log_blocks)
        {
            return bad("a region's size", self.total_blocks);
        }
        if let Some(start) = self.region_starts().into_iter().find(|s| *s >= self.total_blocks) {
            return bad("start of a region", start);
        }
        let order = [
            (REPAIR_HOLDER_BLOCK + 1, self.beat_start),
            (self.beat_start + slots, self.px_start),
            (self.px_start + slots, self.log_start),
            (self.log_start + self.log_blocks, self.map_start),
            (self.map_start + self.map_blocks, self.mail_start),
            (self.mail_start + slots * self.mail_blocks, self.copy_block),
            (self.copy_block + 1, self.journal_start),
            (self.journal_start + slots * self.journal_blocks, self.ag_start),
            (self.ag_start + 1, self.total_blocks),
        ];
        for (end, start) in order {
            if start < end || start > self.total_blocks {
                return bad("start of a region", start);
            }
        }
        let usable = self.space_end() - self.ag_start;
        let is_misaligned = |n: u64| n & ((1 << self.chunk_shift) - 1) != 0;
        if is_misaligned(self.journal_start) || is_misaligned(self.ag_start) || is_misaligned(self.ag_blocks) {
            return bad("start of a region", self.ag_start);
        }
        if self.segment_blocks != 256
            || self.ag_blocks == 0
            || self.ag_blocks > crate::ag::MAX_BLOCKS
            || self.ag_count == 0
            || (self.ag_count - 1).checked_mul(self.ag_blocks).is_none_or(|n| n >= usable)
        {
            return bad("groups", self.ag_count);
        }
        let first_ag_end = self.ag_start + self.ag_blocks.min(usable);
        if self.root_ino <= self.ag_start
            || self.orphan_ino <= self.ag_start
            || self.orphan_ino + slots > first_ag_end
            || self.root_ino >= first_ag_end
        {
            return bad("root or orphan directory", self.root_ino);
        }
        Ok(())
    }
}

/// Reads the superblock copy at address `block`. Returns the identity of the volume, the version of the copy and the superblock.
pub fn read(b: &Block, block: BlockNo) -> Result<(VolumeId, u64, Superblock), CheckError> {
    let volume = b.header().volume;
    let h = open(b, &Expect { kind: Kind::Superblock, volume, block, owner: Some(0) })?;
    let (sb, _) = Superblock::read_from_prefix(&b.0[64..]).map_err(|_| CheckError::Magic { block, found: 0 })?;
    sb.check(block)?;
    Ok((volume, h.version, sb))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: sums overflowed before they were compared (a panic, or an address that looked valid), and a log or
    /// mailbox without blocks caused a division by zero.
    #[test]
    fn extreme_field_values_are_rejected() {
        let good = crate::geometry::plan(1 << 30, 4).expect("large enough");
        assert!(good.check(0).is_ok());
        let fields: [fn(&mut Superblock) -> &mut u64; 17] = [
            |s| &mut s.total_blocks,
            |s| &mut s.beat_start,
            |s| &mut s.px_start,
            |s| &mut s.log_start,
            |s| &mut s.log_blocks,
            |s| &mut s.map_start,
            |s| &mut s.map_blocks,
            |s| &mut s.mail_start,
            |s| &mut s.mail_blocks,
            |s| &mut s.journal_start,
            |s| &mut s.journal_blocks,
            |s| &mut s.copy_block,
            |s| &mut s.ag_start,
            |s| &mut s.ag_blocks,
            |s| &mut s.ag_count,
            |s| &mut s.root_ino,
            |s| &mut s.orphan_ino,
        ];
        for (n, field) in fields.iter().enumerate() {
            for edge in [0, u64::MAX, u64::MAX - 1, u64::MAX - 3, u64::MAX / 2, 1 << 63, 1 << 51, good.total_blocks] {
                let mut sb = good;
                *field(&mut sb) = edge;
                assert!(sb.check(0).is_err() || n == 0 && (edge == good.total_blocks || edge == 1 << 51), "field {n} at {edge:#x}");
            }
        }
    }

    #[test]
    fn groups_are_adjacent_and_contain_their_own_blocks() {
        let sb = crate::geometry::plan(10 << 30, 4).expect("large enough");
        let mut end = sb.ag_start;
        for group in 0..sb.ag_count {
            let (start, blocks) = sb.ag_region(group);
            assert_eq!(start, end, "group {group}");
            end = start + blocks;
            assert_eq!((sb.ag_of(start), sb.ag_of(end - 1)), (Some(group), Some(group)));
        }
        assert_eq!((sb.groups_end(), sb.space_end()), (end, end));
        assert_eq!((sb.ag_of(sb.ag_start - 1), sb.ag_of(end)), (None, None));
        assert!(sb.is_in_groups(end - 2, 2));
        for (start, len) in [(end - 2, 3), (end - 2, 0), (sb.ag_start - 1, 2), (sb.ag_start, u64::MAX)] {
            assert!(!sb.is_in_groups(start, len), "{len} blocks at {start}");
        }
    }

    #[test]
    fn each_feature_flag_is_read_separately() {
        for (incompat, expected) in [(0, (false, false)), (INCOMPAT_MAP, (true, false)), (INCOMPAT_REPAIR, (false, true))] {
            let sb = Superblock { incompat, ..Superblock::empty() };
            assert_eq!((sb.has_map(), sb.is_under_repair()), expected);
        }
        assert!(Superblock::empty().check_writable().is_ok());
        assert!(Superblock { ro_compat: 1 << 63, ..Superblock::empty() }.check_writable().is_err());
    }

    #[test]
    fn the_label_ends_at_the_padding_or_fills_its_field() {
        let mut sb = Superblock::empty();
        sb.label[..3].copy_from_slice(b"vms");
        assert_eq!(sb.label_text(), "vms");
        sb.label.fill(b'x');
        assert_eq!(sb.label_text(), "x".repeat(64));
    }
}
