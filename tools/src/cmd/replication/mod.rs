//! `luna send`, `luna receive` and `luna restore`: asynchronous replication to a second site. `docs/internals/replication.md` describes the
//! protocol, and the crate `luna_replication` has its formats and rules.
//!
//! Invariant: any of these processes may be killed at any instruction. None cleans up on a signal; the next one removes what is left over.

mod catalog;
mod checksums;
mod connection;
pub mod decision;
mod images;
mod incoming;
mod link;
mod list;
mod placement;
pub mod receive;
pub mod report;
pub mod restore;
mod round;
pub mod send;
mod source_space;
mod store;
mod upload;
