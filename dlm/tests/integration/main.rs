//! The integration tests of this crate, in one program, so that they are compiled and linked once.

mod cluster_of_threads;
mod lies;
