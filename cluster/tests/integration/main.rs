//! The integration tests of this crate, in one program, so that they are compiled and linked once.
#![allow(clippy::unwrap_used)] // a test may

mod bad_log_blocks;
mod cut_off;
mod footprints;
mod outages;
mod registers;
mod sim;
mod world;
