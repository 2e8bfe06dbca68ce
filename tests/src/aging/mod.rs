//! Workloads that age a volume with snapshots, and measurements of what the aging costs.
//!
//! `luna-bench age` runs them at full size, and `tests/tests/all/aging.rs` at a small size. They use only the command line, the status of a
//! mount and the on-disk format, so they also work with the binary of an earlier release.
//!
//! Invariants: the seed determines every offset that a guest writes or reads. A count is taken only when the background work that it
//! depends on is complete ([`wait_for_rest`]), and every measurement of a volume ends with a clean `fsck -n`.

mod counters;
mod counts;
mod free_space;
mod latency;
mod lun;
mod memory;
mod volume;
pub mod workload;
mod year;

pub use counters::wait_for_rest;
pub use counts::{MapWork, discards_per_write, map_work, thin_space_bytes, tree_reads_per_io};
pub use free_space::{free_runs, long_run_share};
pub use latency::{GuestWait, guest_wait};
pub use lun::LoopLun;
pub use memory::{DaemonMemory, daemon_memory, fsck_peak_bytes};
pub use volume::{Autodefrag, has_noautodefrag, requests_per_mib, used_bytes};
pub use year::{YearFigures, age_for_a_year, diff_bytes, limit_capacity};

/// Size of a guest's reads and writes.
pub const BLOCK_BYTES: u64 = luna_format::BLOCK_U64;
/// One mebibyte.
pub const MIB: u64 = 1 << 20;
/// One gibibyte.
pub const GIB: u64 = 1 << 30;
