//! The replication sets of a volume in `luna status` and in the metrics.
//!
//! The daemon knows nothing about replication, so this is the only part of the status that comes from files on the volume. [`query`] gets it
//! from a child process that runs [`reader`], [`sets`] judges it, and [`problems`] and [`rows`] put it into words.

pub mod problems;
pub mod query;
pub mod reader;
pub mod reader_lock;
pub mod rows;
pub mod sets;
