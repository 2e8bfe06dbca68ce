//! The integration tests of this crate, in one program, so that they are compiled and linked once.

mod availability;
mod copies;
mod crash;
mod files;
mod power;
mod restarts;
mod resume;
mod scale;
mod seeds;
