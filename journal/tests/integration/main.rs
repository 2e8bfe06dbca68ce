//! The integration tests of this crate, in one program, so that they are compiled and linked once.
#![allow(clippy::unwrap_used)] // a test may

mod bad_blocks;
mod common;
mod overlay;
mod replay;
mod write;
