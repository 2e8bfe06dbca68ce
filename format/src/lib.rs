//! The on-disk format: every structure that Luna stores on the LUN is declared here, once.
//!
//! A volume is an array of 4 KiB blocks. Each metadata block starts with a 64-byte [`Header`]: kind, address, owner,
//! version and checksum. [`seal`] writes the header, [`open`] checks it. The bodies are `zerocopy` structs:
//! little-endian, no padding. Each field comment starts with the offset of the field; const assertions prove the
//! layout. `docs/internals/format.md` describes the same layout in prose.
//!
//! Invariant: a block that passed [`open`] has a valid checksum and the expected kind, volume, address and owner.
//! Without this check, a misdirected or stale block would be used as metadata.
#![forbid(unsafe_code)]

pub mod acl;
pub mod ag;
pub mod attribute;
pub mod block;
pub mod cluster;
pub mod dir;
pub mod dropped;
pub mod geometry;
pub mod group_copy;
pub mod identity;
pub mod image;
pub mod inode;
pub mod journal;
pub mod lock_files;
pub mod map;
pub mod mbr;
pub mod past_failure;
pub mod pressure;
pub mod quota;
pub mod retained;
pub mod superblock;
pub mod tree;
pub mod xattr;

pub use block::{Block, CheckError, Expect, HEADER_BYTES, Header, Kind, MAGIC, Stamp, open, peek, seal};

/// Block size in bytes: the unit of addresses, checksums and journal images.
pub const BLOCK_BYTES: usize = 4096;
/// [`BLOCK_BYTES`] as `u64`, for address arithmetic.
pub const BLOCK_U64: u64 = 4096;
/// Maximum number of hosts that can mount a volume at the same time.
pub const MAX_SLOTS: u16 = 64;

/// Upper limit of all counters that grow one by one (versions, incarnations, sequences, epochs, ballots, links). At a
/// billion steps per second a counter needs 146 years to get here, so a greater value is damage. Readers reject it, or
/// the next increment could overflow.
pub const COUNT_MAX: u64 = 1 << 62;

/// Identity of a volume: random, drawn by mkfs, stored in every block header.
pub type VolumeId = [u8; 16];
/// Address of a block: its number from the start of the volume.
pub type BlockNo = u64;
/// Inode number: the address of the inode's block.
pub type Ino = u64;
/// Number of a host on the volume, below [`MAX_SLOTS`]. A host gets a slot when it mounts.
pub type Slot = u16;
/// Counts the hosts that used a slot: grows by one at each JOIN. Slot and incarnation together identify one mount.
pub type Incarnation = u64;
/// Index of the newest membership record.
pub type Epoch = u64;
