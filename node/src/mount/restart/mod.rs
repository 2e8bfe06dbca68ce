//! Replaces the daemon of a mount while applications keep their files and locks (`luna restart`, `docs/internals/restart.md`).
//!
//! `hand_over` is the side of the old process, and `resume` that of its successor. The caller starts the processes.
//!
//! Invariants:
//! - Until the old process exits, every step can be undone.
//! - Until a successor commits, it changes no file and releases no lock, so the saved state stays valid for a rollback.
//! - Locks are kept, never acquired again. After an eviction, only `reclaim` can continue the mount.

mod error;
mod hand_over;
mod progress;
mod rehearsal;
mod reopen;
mod resume;
mod saved;

pub use crate::state::restarts::RestartRequest;
pub use error::RestartError;
pub use hand_over::Restarter;
pub use progress::{Activity, Progress};
pub use resume::resume;
pub use saved::{CONTROL, FUSE, Requirements, SavedMount};
