//! What Luna needs from Linux besides its LUNs: the threads that read `/dev/fuse` and their AIO, memory, processes, virtual block devices and the
//! watchdog.
//!
//! Invariant: each `unsafe` block says why it is sound, and no caller needs one. This crate knows no LUNs, volumes or locks.

pub mod aio;
mod aligned;
pub mod bare_loop;
pub mod buffers;
pub mod clock;
pub mod heap;
pub mod interfaces;
pub mod kernel;
pub mod lane;
pub mod loop_device;
mod lost_turns;
pub mod mapper;
pub mod peer;
mod poll_briefly;
pub mod polling;
pub mod priority;
pub mod process;
pub mod procfs;
pub mod program_pages;
pub mod request_buffers;
pub mod shared_memory;
mod signal;
pub mod threads;
mod watchdog;
mod workers;

pub use aio::collected::{after_completions, is_completing};
pub use aligned::AlignedBuf;
pub use poll_briefly::poll_briefly;
pub use polling::AdaptivePoll;
pub use watchdog::Watchdog;
pub use workers::Workers;
