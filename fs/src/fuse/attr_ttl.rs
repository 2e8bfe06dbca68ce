//! Decides how long the kernel may cache the attributes in a reply.
//!
//! While this host has an inode in PR or EX, no other host changes it. So the kernel may answer `stat` and check permissions itself. Before
//! the lock goes below PR, this host invalidates the attributes in the kernel (`mount::lock_release`). The kernel then also drops a reply
//! that was in flight: the notification raises the attribute version of the inode above that of the request.
//!
//! Two gaps in the kernel need a minimum age. Attributes may be cached only if this host replied for the same inode [`MIN_AGE`] earlier,
//! under the same lock:
//!
//! - The reply that creates the inode in the kernel (lookup, create) can be overtaken by a notification, which then finds nothing to
//!   invalidate.
//! - The kernel marks the attributes as valid before it stores their values. Another application could read the old values in between.
//!
//! A third gap concerns link counts. After an unlink, the kernel decrements its cached link count when the calling application continues. A
//! lookup in between has already stored the new count. So the count could reach 0 for a file that still has a name, and the kernel would
//! refuse link(2) with ENOENT. Therefore a lookup of a file that lost a name through this mount reports one link more. Applications never
//! see this number: such a reply is not cached, so stat(2) sends a request.
//!
//! Invariant: attributes are not cached without PR, nor from the first replies after the lock was granted. Names are never cached (`docs/internals/decisions.md`, 5).

use super::shrink::shrink_if_sparse;
use crate::metadata::lock_names;
use crate::metadata::transaction::{Effect, Tx};
use crate::op::Attr;
use crate::volume::Needs;
use luna_dlm::Mode;
use luna_format::Ino;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

/// For attributes that the kernel must not cache.
pub(super) const NO_TTL: Duration = Duration::ZERO;
/// How long the kernel may cache attributes that are protected by a lock. Limits the effect of a gap that is not known yet.
const TTL: Duration = Duration::from_secs(1);
/// Minimum time since the first reply for the inode. An application needs far less to receive a reply.
const MIN_AGE: Duration = Duration::from_millis(50);

/// Whether the kernel may cache the attributes: the operation has the inode in PR or EX, so that no other host can change it. An
/// application may write to a file without data through mapped pages, which sends no request.
pub(super) fn may_cache(tx: &Tx<'_>, a: &Attr) -> bool {
    tx.has(&lock_names::inode(a.ino), Mode::Pr) && !a.is_hole()
}

/// The lock for reading an inode. CR does not disturb a host that writes the file, so directory listings do not slow it down.
pub(super) fn read_needs(ino: Ino) -> Needs {
    Needs::from([(lock_names::inode(ino), Mode::Cr)])
}

/// What the kernel was told about inodes.
#[derive(Debug, Default)]
pub(super) struct AttributeTtls {
    /// Inodes with a reply under a lock that this host still has, and the time of the first one.
    answered: Mutex<HashMap<Ino, Instant>>,
    /// Files that lost one of several names, until the kernel forgets the inode.
    pub(super) unlinked: Mutex<BTreeSet<Ino>>,
}

impl AttributeTtls {
    /// The time for which the kernel may cache the attributes of `ino` from the next reply. `is_locked_shared`: the operation has the inode
    /// in PR or EX. Call it while the operation has that lock, or a release in between would be missed.
    pub(super) fn attribute_ttl(&self, ino: Ino, is_locked_shared: bool) -> Duration {
        if !is_locked_shared || self.has_lost_name(ino) {
            return Duration::ZERO;
        }
        let first = *self.answered.lock().entry(ino).or_insert_with(Instant::now);
        if first.elapsed() >= MIN_AGE { TTL } else { Duration::ZERO }
    }

    /// Records the names that an operation removes. Call it before the commit, so that no lookup sees the new link count first.
    pub(super) fn note_removed_names(&self, effects: &[Effect]) {
        let left = effects.iter().filter_map(|e| if let Effect::Unlinked(ino) = e { Some(*ino) } else { None });
        self.unlinked.lock().extend(left);
    }

    /// Whether the kernel may still decrement its link count of this file.
    pub(super) fn has_lost_name(&self, ino: Ino) -> bool {
        self.unlinked.lock().contains(&ino)
    }

    /// This host releases the inode lock.
    pub(super) fn lock_released(&self, ino: Ino) {
        let mut answered = self.answered.lock();
        answered.remove(&ino);
        shrink_if_sparse(&mut answered);
    }

    /// The kernel did not get a reply, because its request was abandoned. The minimum age must not count from it.
    pub(super) fn reply_dropped(&self, ino: Ino) {
        self.lock_released(ino);
    }

    /// The kernel has forgotten the inode.
    pub(super) fn forget(&self, ino: Ino) {
        self.lock_released(ino);
        self.unlinked.lock().remove(&ino);
    }
}
