//! Snapshot schedules, the engine of `luna snapshot --keep`. [`Schedule::run`] takes the snapshots that are due and deletes the expired ones.
//!
//! Invariant: a schedule deletes only the snapshots that it has marked as its own.
#![forbid(unsafe_code)]

mod backing;
mod findings;
mod groups;
mod location;
mod lock;
mod mark;
mod record;
mod report;
mod retention;
mod schedule;

pub use backing::{keep_backing_file, keep_backing_files_of};
pub use report::{Outcome, Report};
pub use retention::Policy;
pub use schedule::Schedule;
