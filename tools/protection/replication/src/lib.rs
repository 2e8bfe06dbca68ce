//! Asynchronous replication to a second site. `docs/internals/replication.md` describes the protocol.
//!
//! [`send::send`] and [`receive::receive`] are the two ends of a link, and [`restore::restore`] fails over. [`list::history`] and [`report`]
//! describe a replica directory. [`rules`] has the formats and the decisions, without any I/O.
//!
//! Invariant: a process may be killed at any instruction. None cleans up on a signal; the next one removes what is left over.
#![forbid(unsafe_code)]

mod ancestry;
mod catalog;
mod checksums;
mod connection;
pub mod decision;
mod defects;
mod departures;
mod fingerprint;
mod guests;
mod images;
mod incoming;
pub mod inquiry;
mod link;
pub mod list;
mod neighbors;
pub mod prune;
pub mod receive;
mod recent;
mod register;
pub mod regrouping;
pub mod report;
pub mod restore;
mod round;
pub mod rules;
pub mod send;
pub mod sites;
mod source_space;
mod status;
mod store;
mod upload;
mod writers;

pub use departures::acknowledge_departures;
