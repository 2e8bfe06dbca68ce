//! Which process must wait in close(2) for the data of a handle (`mount/durability.rs`).
//!
//! The kernel sends FLUSH for every copy of a descriptor that is closed, such as the one that a child process loses in execve(2). That child
//! has written nothing, and must not hang while the LUN is unreachable.

use std::sync::atomic::{AtomicU64, Ordering};

const NOBODY: u64 = 0;
const ANYBODY: u64 = u64::MAX;

/// The lock owner that has written through a handle without O_DIRECT or O_SYNC. A lock owner identifies a table of descriptors.
#[derive(Debug, Default)]
pub(crate) struct WrittenBy(AtomicU64);

impl WrittenBy {
    /// Call this before the write. `None`: the request names no lock owner.
    pub(crate) fn add(&self, owner: Option<u64>) {
        let owner = owner.unwrap_or(ANYBODY);
        if self.0.compare_exchange(NOBODY, owner, Ordering::AcqRel, Ordering::Acquire).is_err_and(|earlier| earlier != owner) {
            self.0.store(ANYBODY, Ordering::Release);
        }
    }

    /// Whether this lock owner may have written.
    pub(crate) fn includes(&self, owner: u64) -> bool {
        let known = self.0.load(Ordering::Acquire);
        known == owner || known == ANYBODY
    }
}
