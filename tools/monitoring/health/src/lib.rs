//! Judges volumes and hosts, for `luna status`, `luna doctor`, `luna notify` and the metrics.
//!
//! [`assessment::Assessment`] is the state of a volume with its problems, and [`doctor::examine`] checks the configuration of a host.
//!
//! Invariant: judging a mount does not block on an unreachable LUN. Whatever searches the volume runs in a child process with a time limit.
//! That child is this executable, which must therefore offer [`replication::reader_lock::COMMAND`] and [`doctor::fragmentation::COMMAND`].
#![forbid(unsafe_code)]

pub mod assessment;
pub mod boot;
pub mod doctor;
pub mod ha;
mod heading;
pub mod kinds;
pub mod lost_writes;
pub mod metrics;
pub mod next_start;
pub mod notify;
pub mod protection;
pub mod replication;
pub mod settings;
pub mod verdict;
