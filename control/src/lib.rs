//! The interface between `luna` and the daemon of a mount: each command of the control socket and each reply, declared once.
//!
//! A request is one line, a [`Command`]. A reply is one line of JSON; the field names of its type are the keys.
//!
//! | module | has |
//! |---|---|
//! | [`command`] | the commands, and their text |
//! | [`client`] | [`ask`], and the [`Reply`] that it returns |
//! | [`reply`] | how the daemon writes a reply, and the small replies |
//! | [`state`] | the states of hosts, LUNs and attached images |
//! | [`status`], [`counters`], [`disks`], [`locks`], [`retained`], [`volume`] | the larger replies |
//! | [`names`] | the names by which commands find a daemon |
//! | [`paste`] | shell quoting for the advice that both sides give |
//! | [`qmp`] | the client for the control sockets of QEMU, which both sides use |
//!
//! The commands that other users than root can give are extended attributes: see `luna_format::attribute`.
//!
//! Invariant: a command and a daemon of different releases understand each other. Commands and keys are only ever added; a reader ignores keys
//! that it does not know, and takes the default for those that are missing.
#![forbid(unsafe_code)]

pub mod client;
pub mod command;
pub mod counters;
pub mod disks;
pub mod ha;
pub mod locks;
pub mod names;
pub mod paste;
pub mod qmp;
pub mod release;
pub mod reply;
pub mod resume;
pub mod retained;
pub mod state;
pub mod status;
pub mod volume;

pub use client::{AskError, Reply, ask};
pub use command::Command;
pub use status::Status;
