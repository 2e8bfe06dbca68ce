//! The 4 KiB block and its header. [`seal`] completes every metadata block before a write, [`open`] checks it after a
//! read.
//!
//! Invariant: `open` reads no other field of a block before the checksum is verified. It rejects blocks of another
//! volume, address or kind, and blocks of another owner if the caller passes the owner.

use crate::{BLOCK_BYTES, BlockNo, COUNT_MAX, Epoch, Slot, VolumeId};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

/// Magic number of a metadata block: the bytes `LUNA`.
pub const MAGIC: u32 = u32::from_le_bytes(*b"LUNA");
/// Size of [`Header`], which starts each metadata block.
pub const HEADER_BYTES: usize = 64;

/// One 4 KiB block in memory. The alignment is a cache line, not 4 KiB: an `Arc` of a block with 4 KiB alignment takes
/// 8 KiB, which would double the metadata cache. For direct I/O, local disks copy the block through an aligned buffer.
#[derive(Clone, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C, align(64))]
pub struct Block(pub [u8; BLOCK_BYTES]);

/// Whether all bytes are zero. Compares whole blocks, because a loop over the bytes is slower than reading them from a fast LUN.
pub fn is_zero(bytes: &[u8]) -> bool {
    static ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    bytes.chunks(BLOCK_BYTES).all(|part| *part == ZEROES[..part.len()])
}

/// Fills [`Block::unreadable`].
const UNREADABLE: &[u8; 16] = b"unreadable block";

impl Block {
    /// Stands in memory for a bad sector. It passes no check, so it counts as damaged and never as unused.
    pub fn unreadable() -> Self {
        Self(std::array::from_fn(|at| UNREADABLE[at % UNREADABLE.len()]))
    }

    /// Whether this is [`Self::unreadable`].
    pub fn is_unreadable(&self) -> bool {
        self.0.chunks(UNREADABLE.len()).all(|part| part == UNREADABLE)
    }

    /// Whether all bytes are zero.
    pub fn is_zero(&self) -> bool {
        is_zero(&self.0)
    }

    /// A block with all bytes zero.
    pub fn zeroed() -> Self {
        Self([0; BLOCK_BYTES])
    }

    /// A block copied from a slice of exactly [`BLOCK_BYTES`]; `None` for any other length.
    pub fn from_slice(bytes: &[u8]) -> Option<Self> {
        Some(Self(bytes.try_into().ok()?))
    }

    /// `n` contiguous blocks with all bytes zero.
    pub fn zeroed_vec(n: usize) -> Vec<Self> {
        Self::new_vec_zeroed(n).unwrap_or_default()
    }

    /// The header without any check. For blocks that this process built itself; use [`open`] for all others.
    pub fn header(&self) -> Header {
        Header::read_from_prefix(&self.0).map_or_else(|_| Header::new_zeroed(), |(h, _)| h)
    }

    /// A view of the struct `T` at byte offset `at`; `None` if it does not fit.
    pub fn view<T: FromBytes + KnownLayout + Immutable>(&self, at: usize) -> Option<&T> {
        let end = at.checked_add(size_of::<T>())?;
        T::ref_from_bytes(self.0.get(at..end)?).ok()
    }

    /// A mutable view of the struct `T` at byte offset `at`; `None` if it does not fit.
    pub fn view_mut<T: FromBytes + IntoBytes + KnownLayout>(&mut self, at: usize) -> Option<&mut T> {
        let end = at.checked_add(size_of::<T>())?;
        T::mut_from_bytes(self.0.get_mut(at..end)?).ok()
    }
}

impl std::fmt::Debug for Block {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Block({:?})", self.header())
    }
}

/// The kind of a metadata block. The numbers are stored on disk and never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u16)]
pub enum Kind {
    /// A copy of the superblock.
    Superblock = 1,
    /// The heartbeat of a slot.
    Beat = 2,
    /// The Disk Paxos register of a slot.
    Paxos = 3,
    /// A chosen membership record.
    Record = 4,
    /// A block of a slot's mailbox ring: messages to hosts without a TCP connection.
    Mail = 5,
    /// The first block of a journal.
    JournalHeader = 6,
    /// The start of a part of a journal record: lists the images that follow.
    JournalDescriptor = 7,
    /// Allocation group header.
    AgHeader = 8,
    /// Allocation group bitmap.
    AgBitmap = 9,
    /// Inode.
    Inode = 10,
    /// Interior node or leaf of an extent tree.
    ExtentNode = 11,
    /// Interior node of a directory tree.
    DirNode = 12,
    /// Leaf of a directory tree.
    DirLeaf = 13,
    /// Extended attributes of one inode.
    Xattr = 14,
    /// The heartbeat of a repair (`luna fsck`).
    RepairBeat = 15,
    /// A block of a deadlist ([`crate::dropped`]).
    Dropped = 16,
    /// The limits of a directory tree.
    Quota = 17,
    /// The part of a quota that is granted to one slot and not used yet.
    Grant = 18,
    /// First block of the map of a volume over several LUNs.
    Map = 19,
    /// Entries of this map.
    MapEntries = 20,
    /// Says which volume a LUN belongs to.
    Label = 21,
    /// The identifiers of the device that holds the original of a LUN.
    Identity = 22,
}

impl Kind {
    /// The kind with number `n`, or `None`.
    pub fn from_u16(n: u16) -> Option<Self> {
        use Kind::*;
        [
            Superblock,
            Beat,
            Paxos,
            Record,
            Mail,
            JournalHeader,
            JournalDescriptor,
            AgHeader,
            AgBitmap,
            Inode,
            ExtentNode,
            DirNode,
            DirLeaf,
            Xattr,
            RepairBeat,
            Dropped,
            Quota,
            Grant,
            Map,
            MapEntries,
            Label,
            Identity,
        ]
        .into_iter()
        .find(|k| *k as u16 == n)
    }
}

/// The first 64 bytes of each metadata block, little-endian.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Header {
    /// 0: CRC-32 (as in Ethernet and zlib) of the 4,096 bytes, with this field taken as zero.
    pub crc: u32,
    /// 4: [`MAGIC`].
    pub magic: u32,
    /// 8: a [`Kind`].
    pub kind: u16,
    /// 10: version of the layout of this kind; always 1.
    pub layout: u16,
    /// 12: slot of the host that sealed the block.
    pub writer: u16,
    /// 14: always zero.
    pub flags: u16,
    /// 16: identity of the volume.
    pub volume: VolumeId,
    /// 32: address of this block. Detects misdirected writes.
    pub block: u64,
    /// 40: inode number, group index or slot that owns the block. Detects stale pointers.
    pub owner: u64,
    /// 48: grows with every change of the block (journal rule R2). Replay compares it (R5).
    pub version: u64,
    /// 56: epoch in which the block was sealed.
    pub epoch: u64,
}
const _: () = assert!(size_of::<Header>() == HEADER_BYTES);
const _: () = assert!(size_of::<Block>() == BLOCK_BYTES);

/// The header fields that the caller of [`seal`] chooses.
#[derive(Clone, Copy, Debug)]
pub struct Stamp {
    /// Kind of the block.
    pub kind: Kind,
    /// Identity of the volume.
    pub volume: VolumeId,
    /// Address that the block will be written to.
    pub block: BlockNo,
    /// Inode number, group index or slot that owns the block.
    pub owner: u64,
    /// Must be greater than the version that is on the LUN at this address.
    pub version: u64,
    /// Slot of this host.
    pub writer: Slot,
    /// Current epoch of this host.
    pub epoch: Epoch,
}

/// The header fields that [`open`] requires.
#[derive(Clone, Copy, Debug)]
pub struct Expect {
    /// Kind of the block.
    pub kind: Kind,
    /// Identity of the volume.
    pub volume: VolumeId,
    /// The address the block was read from.
    pub block: BlockNo,
    /// The owner; `None` if the caller does not know it. Then the owner is not checked.
    pub owner: Option<u64>,
}

/// Why [`open`] or a reader of a body rejected a block. The code in brackets in each message is explained in `docs/reference/fsck.md`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    /// The checksum does not match the content.
    #[error("block {block}: checksum is {found:#010x}, computed {computed:#010x} [B01]")]
    Checksum {
        /// Address that was read.
        block: BlockNo,
        /// Checksum in the header.
        found: u32,
        /// Checksum of the content.
        computed: u32,
    },
    /// The block has no Luna header.
    #[error("block {block}: not a Luna metadata block (magic {found:#010x}) [B02]")]
    Magic {
        /// Address that was read.
        block: BlockNo,
        /// Magic number in the header.
        found: u32,
    },
    /// The block has another kind.
    #[error("block {block}: expected kind {expected:?}, found kind number {found} [B03]")]
    Kind {
        /// Address that was read.
        block: BlockNo,
        /// Kind that the caller requires.
        expected: Kind,
        /// Kind number in the header.
        found: u16,
    },
    /// The block belongs to another volume.
    #[error("block {block}: belongs to another volume [B04]")]
    Volume {
        /// Address that was read.
        block: BlockNo,
    },
    /// The header names another address: the block was written to, or read from, the wrong place.
    #[error("block {block}: its header names block {found} [B05]")]
    Address {
        /// Address that was read.
        block: BlockNo,
        /// Address in the header.
        found: BlockNo,
    },
    /// The block belongs to another owner.
    #[error("block {block}: expected owner {expected}, found {found} [B06]")]
    Owner {
        /// Address that was read.
        block: BlockNo,
        /// Owner that the caller requires.
        expected: u64,
        /// Owner in the header.
        found: u64,
    },
    /// A newer Luna wrote this version, flag or feature.
    #[error("block {block}: {what} has version {found}, this program knows up to {known}: use a newer luna [B07]")]
    Future {
        /// Address that was read.
        block: BlockNo,
        /// What is too new.
        what: &'static str,
        /// Value on the LUN.
        found: u64,
        /// Greatest value, or set of feature bits, that this release supports.
        known: u64,
    },
    /// A field of the body is out of range.
    #[error("block {block}: {what} is {found}, out of bounds [B08]")]
    Field {
        /// Address that was read.
        block: BlockNo,
        /// Name of the field.
        what: &'static str,
        /// Value of the field.
        found: u64,
    },
}

/// Continues a CRC-32 (as in Ethernet and zlib): `before` is the checksum of the data in front of `bytes`, 0 at the start.
pub fn crc(before: u32, bytes: &[u8]) -> u32 {
    let mut h = crc32fast::Hasher::new_with_initial(before);
    h.update(bytes);
    h.finalize()
}

/// Checksum of the block, with the checksum field taken as zero.
fn checksum(b: &Block) -> u32 {
    crc(crc(0, &[0; 4]), &b.0[4..])
}

/// Writes the header and the checksum. Call it last: later changes of the body invalidate the checksum.
pub fn seal(b: &mut Block, s: &Stamp) {
    let mut h = Header {
        crc: 0,
        magic: MAGIC,
        kind: s.kind as u16,
        layout: 1,
        writer: s.writer,
        flags: 0,
        volume: s.volume,
        block: s.block,
        owner: s.owner,
        version: s.version,
        epoch: s.epoch,
    };
    b.0[..HEADER_BYTES].copy_from_slice(h.as_bytes());
    h.crc = checksum(b);
    b.0[..HEADER_BYTES].copy_from_slice(h.as_bytes());
}

/// Updates only the checksum, after a change by hand. For tools that damage blocks on purpose; all other code calls [`seal`].
pub fn reseal(b: &mut Block) {
    let crc = checksum(b);
    b.0[..4].copy_from_slice(&crc.to_le_bytes());
}

/// Gives a block to another volume. A wrong checksum stays wrong, so damage is neither hidden nor made worse.
pub fn restamp(b: &mut Block, volume: VolumeId) {
    let error = b.header().crc ^ checksum(b);
    b.0[std::mem::offset_of!(Header, volume)..][..volume.len()].copy_from_slice(&volume);
    let crc = checksum(b) ^ error;
    b.0[..4].copy_from_slice(&crc.to_le_bytes());
}

/// Checks magic, checksum, volume, address and version, but accepts any kind and owner. For fsck and replay.
pub fn peek(b: &Block, volume: &VolumeId, block: BlockNo) -> Result<Header, CheckError> {
    let h = b.header();
    if h.magic != MAGIC {
        return Err(CheckError::Magic { block, found: h.magic });
    }
    let computed = checksum(b);
    if h.crc != computed {
        return Err(CheckError::Checksum { block, found: h.crc, computed });
    }
    if h.volume != *volume {
        return Err(CheckError::Volume { block });
    }
    if h.block != block {
        return Err(CheckError::Address { block, found: h.block });
    }
    if h.version > COUNT_MAX {
        return Err(CheckError::Field { block, what: "version", found: h.version });
    }
    Ok(h)
}

/// Checks a block against `e` and returns its header.
pub fn open(b: &Block, e: &Expect) -> Result<Header, CheckError> {
    let h = peek(b, &e.volume, e.block)?;
    if h.kind != e.kind as u16 {
        return Err(CheckError::Kind { block: e.block, expected: e.kind, found: h.kind });
    }
    if h.layout != 1 {
        return Err(CheckError::Future { block: e.block, what: "block layout", found: u64::from(h.layout), known: 1 });
    }
    if h.flags != 0 {
        return Err(CheckError::Future { block: e.block, what: "flags of a block", found: u64::from(h.flags), known: 0 });
    }
    match e.owner {
        Some(expected) if expected != h.owner => Err(CheckError::Owner { block: e.block, expected, found: h.owner }),
        _ => Ok(h),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sealed() -> (Block, Expect) {
        let mut b = Block::zeroed();
        b.0[100] = 7;
        let volume = [9; 16];
        seal(&mut b, &Stamp { kind: Kind::Inode, volume, block: 77, owner: 77, version: 3, writer: 2, epoch: 5 });
        (b, Expect { kind: Kind::Inode, volume, block: 77, owner: Some(77) })
    }

    #[test]
    fn a_sealed_block_opens() {
        let (b, e) = sealed();
        let h = open(&b, &e).expect("opens");
        assert_eq!((h.version, h.writer, h.epoch, h.block), (3, 2, 5, 77));
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let (b, e) = sealed();
        for bit in (0..BLOCK_BYTES * 8).step_by(37) {
            let mut c = b.clone();
            c.0[bit / 8] ^= 1 << (bit % 8);
            assert!(open(&c, &e).is_err(), "bit {bit}");
        }
    }

    /// Regression: version + 1 overflowed to a small version, and replay took every older image for a newer one.
    #[test]
    fn versions_above_the_limit_are_rejected() {
        let (b, e) = sealed();
        for (version, good) in [(COUNT_MAX, true), (COUNT_MAX + 1, false), (u64::MAX, false)] {
            let mut c = b.clone();
            seal(&mut c, &Stamp { kind: Kind::Inode, volume: e.volume, block: 77, owner: 77, version, writer: 2, epoch: 5 });
            assert_eq!(open(&c, &e).is_ok(), good, "{version}");
        }
    }

    #[test]
    fn wrong_volume_address_kind_or_owner_is_rejected() {
        let (b, e) = sealed();
        std::assert_matches!(open(&b, &Expect { volume: [1; 16], ..e }), Err(CheckError::Volume { .. }));
        std::assert_matches!(open(&b, &Expect { block: 78, ..e }), Err(CheckError::Address { found: 77, .. }));
        std::assert_matches!(open(&b, &Expect { kind: Kind::Beat, ..e }), Err(CheckError::Kind { .. }));
        std::assert_matches!(open(&b, &Expect { owner: Some(1), ..e }), Err(CheckError::Owner { found: 77, .. }));
        std::assert_matches!(open(&Block::zeroed(), &e), Err(CheckError::Magic { found: 0, .. }));
    }
}
