//! The integration tests of this crate, in one program, so that they are compiled and linked once.

mod attach;
mod chunks;
mod lease;
mod paxos;
mod reserve;
mod restart;
mod resume;
mod takeover;
mod versions;
