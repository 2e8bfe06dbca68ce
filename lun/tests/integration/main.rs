//! The integration tests of this crate, in one program, so that they are compiled and linked once.

mod bad_blocks;
mod device;
mod late;
mod losses;
mod others;
mod own;
mod path;
mod write_protection;
