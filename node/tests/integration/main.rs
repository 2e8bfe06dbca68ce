//! The integration tests of this crate, in one program, so that they are compiled and linked once.
//! `garbage.rs` stays apart, because it limits the memory of its process.

mod kit;
mod link_speed;
mod links;
mod strangers;
