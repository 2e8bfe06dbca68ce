//! What the recurring jobs of a volume record about their runs, so that every host can tell when one fails or stops.
//!
//! Invariant: the records serve monitoring and scheduling. No copy of a VM depends on them for its restore.

mod record;
mod store;

pub use record::{Coverage, Disk, Filling, History, Job, JobKind, Record, Trouble, Writer, forget_command};
pub(crate) use store::read_trusted;
pub use store::{AFTER_BACKUP_SUFFIX, JobStore, POLICIES_LOCK, STORE_DIRECTORY, StoreLock};

pub use crate::short_hash::short_hash;
