//! `luna restart`: the daemon is replaced while applications keep their files and locks.

mod failures;
mod fencing;
pub(crate) mod guests;
pub(crate) mod kit;
mod options;
mod processes;
mod refusals;
mod releases;
mod slow_luns;
mod state;
