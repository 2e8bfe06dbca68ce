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

pub(crate) mod extent_cache;
mod handle;
pub(crate) mod io;
pub(crate) mod io_lock;
pub(crate) mod open_inode;
pub(crate) mod pages;
pub(crate) mod pool;

pub(crate) mod ahead;
mod allocate;
mod append_buffer;
mod appends;
mod attached;
mod bypass;
mod copy;
mod copy_pool;
mod counters;
mod delayed;
mod fallocate;
pub(crate) mod fragmentation;
mod fsync;
mod growth;
mod lease;
mod limit;
mod limiter;
mod losses;
mod mapping;
pub(crate) mod mirror;
mod mtime;
mod passthrough;
mod payload;
pub(crate) mod privileges;
mod read;
mod recording;
mod redo;
mod region_counts;
pub(crate) mod relocate;
mod relocation_copy;
pub(crate) mod relocation_plan;
pub(crate) mod relocation_state;
mod retain;
pub(crate) mod saved;
mod seek;
mod space;
mod spare;
mod truncate;
mod turns;
mod usage;
mod write;
mod write_gate;
mod writer_epoch;

pub use attached::{AttachedFile, FlushBypass, Served};
pub use bypass::MoveWatcher;
pub use counters::Counters;
pub use fallocate::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE};
pub(crate) use handle::HandleTable;
pub use handle::{OpenFile, OpenMode};
pub(crate) use io::FileIo;
pub(crate) use losses::Losses;
pub use mirror::Mirror;
pub use passthrough::Passthrough;
pub(crate) use payload::populate_zeroes;
pub use region_counts::{RegionCount, RegionCounts};
pub(crate) use seek::Search;
pub use usage::{DiskUsage, TransferTimes};
pub(crate) use write::request::SECTOR;
pub use write::request::WriteOptions;

use luna_format::BLOCK_U64;

/// The first block of the bytes `offset..offset + len`, and the block after their last one.
pub(crate) fn blocks_of(offset: u64, len: u64) -> (u64, u64) {
    (offset / BLOCK_U64, (offset + len).div_ceil(BLOCK_U64))
}

#[cfg(test)]
mod aging_tests;
#[cfg(test)]
mod appends_tests;
#[cfg(test)]
mod cache_tests;
#[cfg(test)]
mod compaction_tests;
#[cfg(test)]
mod crowded_tests;
#[cfg(test)]
mod defrag_pass_tests;
#[cfg(test)]
mod defrag_tests;
#[cfg(test)]
mod first_write_tests;
#[cfg(test)]
mod hosts_tests;
#[cfg(test)]
mod image_for_tests;
#[cfg(test)]
mod mtime_tests;
#[cfg(test)]
mod passthrough_tests;
#[cfg(test)]
mod seek_tests;
#[cfg(test)]
mod space_tests;
#[cfg(test)]
mod stuck_tests;
#[cfg(test)]
pub(crate) mod tests;
#[cfg(test)]
mod undelete_tests;
#[cfg(test)]
pub(crate) mod versions_tests;
#[cfg(test)]
mod zeroes_tests;
