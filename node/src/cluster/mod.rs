//! Runs the membership core and the lock manager of this host.
//!
//! [`router`] decides where each of their outputs goes, without I/O, and [`host`] executes it. [`blocks`] executes the LUN requests of the
//! membership core. `hold_time` delays the release of a lock for which hosts compete. `changes` lets background threads sleep
//! while the cluster is unchanged. `file_lock_waits` makes file locks wait for a holder that may have failed.

pub mod blocks;
pub(crate) mod changes;
mod file_lock_waits;
mod hold_time;
pub mod host;
pub(crate) mod log_copy;
pub mod router;
pub(crate) mod write_mark;
