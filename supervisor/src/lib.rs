//! The processes around the daemon of a mount (`luna_node`): the supervisor that replaces it, its helpers, its log and its link to systemd.
//!
//! Invariant: a mount keeps the process that systemd and its helpers know, however often its daemon is replaced.
#![forbid(unsafe_code)]

pub mod abort;
#[cfg(test)]
mod golden_tests;
pub mod guard;
pub mod journald;
pub mod log;
pub mod log_rate;
pub mod on_evict;
pub mod oom;
pub mod restart;
pub mod signals;
pub mod systemd;
