//! The integration tests of this crate, in one program, so that they are compiled and linked once.
//! `fuser.rs` stays apart, because it replaces the allocator.

mod cluster;
mod common;
mod lanes;
mod mount;
