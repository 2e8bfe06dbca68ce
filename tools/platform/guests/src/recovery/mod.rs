//! Collects the facts for the planner of [`luna_recovery`], and applies its steps.
//!
//! A command opens a [`Site`], and has [`Recovery::plan`] decide each [`VmCopy`]. It calls [`Recovery::keep_present_state`], creates and
//! replaces the files as the plan says, and calls [`Recovery::finish`].
//!
//! Invariants:
//! - Planning changes nothing, and no guest is ever started.
//! - A definition or a firmware state is durable in the store before it is replaced on a host.

mod adaptation;
mod applying;
mod backup_snapshots;
mod cloning;
mod configuration;
mod copy;
mod deleting;
pub(crate) mod domain;
pub(crate) mod installing;
mod named;
mod new_vm;
mod outcome;
mod planning;
mod records;
mod relocation;
mod rollback;
mod site;
mod snapshots;
mod snapshotting;
mod stamps;
mod stored;
mod stored_state;

pub use backup_snapshots::BackupSnapshot;
pub use cloning::{Cloned, Original};
pub use copy::{CopiedFile, VmCopy};
pub use deleting::{Deletion, KeptFile};
pub use named::NamedVm;
pub use new_vm::NewVm;
pub use outcome::{Outcome, Registration, RestoredFile};
pub use planning::Recovery;
pub use rollback::{RolledBack, roll_back};
pub use site::{Newcomer, Site};
pub use snapshots::has_undo_snapshot;
pub use stamps::Stamps;
pub use stored::{read_head, record_snapshot, register, register_restored};
