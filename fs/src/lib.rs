//! The mounted file system of one host. It maps names and byte ranges to blocks, under cluster locks and with a journal.
//!
//! The folders are layers, listed from the top. Each imports only from those below it (`tests/tests/all/tidy.rs` checks this):
//!
//! - [`fuse`] translates requests of the kernel.
//! - [`mount`] is one mounted file system: open and close, lock release, background write-back.
//! - [`mod@file`] moves file data: read, write, truncate, and the inodes in use with their caches.
//! - [`volume`] runs operations: takes locks, restarts, commits. Also checkpoint, reaper and free space.
//! - [`op`] has one file for each operation on names and attributes.
//! - [`metadata`] has cached blocks, transactions, the allocator, inodes, extents and directories. No I/O, no threads, no clock.
//! - [`error`] says what ends or restarts an operation.
//!
//! Invariant: a 4 KiB overwrite of an allocated block sends no message, writes no journal record, and waits for no other overwrite.
#![forbid(unsafe_code)]

pub mod error;
pub mod file;
pub mod fuse;
pub mod metadata;
pub mod mount;
pub mod op;
#[cfg(test)]
mod testkit;
pub mod volume;

pub use error::{FsError, Step, Stop};
pub use mount::Fs;
pub use volume::{Cluster, NoCluster, Runtime, Volume, VolumeConfig};
