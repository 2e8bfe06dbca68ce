//! Simulation of locks: programs take locks through a small stand-in for the lock cache, and change counters under them.
//!
//! It has no file system, so it is fast, and tests the protocols. `cache` decides, `programs` does what it decides.

pub(crate) mod cache;
mod programs;
