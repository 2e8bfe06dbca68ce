//! The data path: moves file data between FUSE requests and the LUN.
//!
//! Fast path: a read or an overwrite of blocks that are allocated and lie inside the file, under a cached lock. The FUSE thread submits it
//! to the LUN's queue directly: no message, no journal, no metadata mutex, no copy, no other thread. Everything else takes the slow path:
//! it copies the data and may wait on a worker thread.
//!
//! Invariants:
//! - A transfer keeps its inode lock and its I/O lock until the reply is sent. Otherwise another host could change the blocks under it.
//! - Data is on the LUN before the transaction that makes it readable (R9). Otherwise a crash would show old data of other files.
//! - Data past the end of a file counts as zeroes, whatever the blocks on the LUN contain.

pub(crate) mod allocation;
mod attach;
mod copy;
mod counters;
pub(crate) mod defrag;
pub(crate) mod extent_cache;
mod fsync;
pub(crate) mod io;
pub(crate) mod mirror;
pub(crate) mod open;
pub(crate) mod pages;
pub(crate) mod pool;
mod qos;
mod read;
mod seek;
mod usage;
mod write;

pub use allocation::fallocate::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE};
pub use attach::attached::{AttachedFile, FlushBypass, Served};
pub use attach::bypass::MoveWatcher;
pub use attach::passthrough::Passthrough;
pub use attach::region_counts::{RegionCount, RegionCounts};
pub use counters::Counters;
pub(crate) use io::FileIo;
pub use mirror::{Capacity as MirrorCapacity, Mirror};
pub(crate) use open::handle::HandleTable;
pub use open::handle::{OpenFile, OpenMode};
pub(crate) use open::losses::Losses;
pub(crate) use seek::Search;
pub use usage::{DiskUsage, TransferTimes};
pub(crate) use write::payload::populate_zeroes;
pub(crate) use write::request::SECTOR;
pub use write::request::WriteOptions;

use luna_format::BLOCK_U64;

/// The first block of the bytes `offset..offset + len`, and the block after their last one.
pub(crate) fn blocks_of(offset: u64, len: u64) -> (u64, u64) {
    (offset / BLOCK_U64, (offset + len).div_ceil(BLOCK_U64))
}

#[cfg(test)]
pub(crate) mod tests;
