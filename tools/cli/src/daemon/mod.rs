//! What the daemon of a mount needs as a process: its log, signals, helper processes, and its link to systemd.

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
