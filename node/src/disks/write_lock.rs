//! The lock of `luna attach --lock`, which keeps a second writer away from an attached image.
//!
//! QEMU's locks on a block device count on one host only. So the attachment holds, on the image file, the two byte-range locks that QEMU would
//! hold for a writable disk. They are in the same table as the locks of applications, so they exclude a QEMU that opens the file, and a flock(2)
//! on it, on every host. QEMU's other bytes stay free, so that `qemu-img convert -U` can read the image.
//!
//! The lock belongs to the attachment rather than to its loop device, which is replaced when the image grows, and which the kernel closes some
//! time after the detach.
//!
//! Invariants:
//! - A [`LockMode::Exclusive`] lock is granted only while nobody else holds either byte.
//! - A [`LockMode::Read`] lock holds only the byte that forbids writes, and is granted only while nobody holds the other one.

use crate::disks::error::AttachError;
use luna_control::command::LockMode;
use luna_dlm::posix::{Op, PosixError, Space};
use luna_dlm::{Name, PosixClient};
use luna_format::{Ino, Slot};
use luna_fs::metadata::lock_names;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// QEMU holds a read lock on this byte while it may write: `RAW_LOCK_PERM_BASE` plus the bit number of `BLK_PERM_WRITE`.
const WRITES_BYTE: u64 = 101;
/// QEMU holds a read lock on this byte while it allows no other writer: `RAW_LOCK_SHARED_BASE` plus the same bit number.
const FORBIDS_WRITES_BYTE: u64 = 201;

/// A conflict may be brief: locks are released asynchronously after a close or a detach, and an exclusive request holds write locks for a moment.
const MAX_ATTEMPTS: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The owners of applications are 64-bit values that the kernel has scrambled, so small numbers do not collide with them.
static NEXT_OWNER: AtomicU64 = AtomicU64::new(1);

/// Who has asked for a lock with `--holder`. The field names are part of the restart state.
#[derive(Clone, serde::Deserialize, serde::Serialize)]
pub(crate) struct Holder {
    pub(crate) name: String,
    may_write: bool,
}

/// The locks on one image. Dropping this value releases them without blocking.
pub(crate) struct WriteLock {
    client: Arc<PosixClient>,
    name: Name,
    owner: u64,
    holder: Option<Holder>,
}

impl WriteLock {
    /// Locks the image. May wait for the recovery of another host. `name_of` returns the name of the host in a slot.
    pub(crate) fn acquire(
        client: &Arc<PosixClient>,
        ino: Ino,
        mode: LockMode,
        holder: Option<&str>,
        name_of: impl Fn(Slot) -> Option<String>,
    ) -> Result<Self, AttachError> {
        let mut attempts = 1;
        loop {
            match Self::try_acquire(client, ino, mode) {
                Ok(mut lock) => {
                    lock.holder = holder.map(|name| Holder { name: name.to_owned(), may_write: mode != LockMode::Read });
                    return Ok(lock);
                }
                Err(PosixError::WouldBlock) if attempts < MAX_ATTEMPTS => std::thread::sleep(RETRY_DELAY),
                Err(PosixError::WouldBlock) => {
                    let lock_on = |byte| client.getlk(&lock_names::posix(ino), 0, byte, byte, true).ok().flatten();
                    // If the holder has only just failed, this query waits for its recovery, and then finds the image free.
                    let conflict = lock_on(WRITES_BYTE).or_else(|| lock_on(FORBIDS_WRITES_BYTE));
                    if conflict.is_some() || attempts > MAX_ATTEMPTS {
                        let host = conflict.and_then(|lock| name_of(lock.owner.slot));
                        return Err(AttachError::Locked(host.unwrap_or_else(|| "this host or another".into())));
                    }
                }
                Err(cause) => return Err(AttachError::Lock(cause)),
            }
            attempts += 1;
        }
    }

    /// The lock that a predecessor has acquired for this owner.
    pub(super) fn inherit(client: &Arc<PosixClient>, ino: Ino, owner: u64, holder: Option<Holder>) -> Self {
        NEXT_OWNER.fetch_max(owner + 1, Ordering::Relaxed);
        Self { client: Arc::clone(client), name: lock_names::posix(ino), owner, holder }
    }

    fn try_acquire(client: &Arc<PosixClient>, ino: Ino, mode: LockMode) -> Result<Self, PosixError> {
        let lock = Self {
            client: Arc::clone(client),
            name: lock_names::posix(ino),
            owner: NEXT_OWNER.fetch_add(1, Ordering::Relaxed),
            holder: None,
        };
        if mode == LockMode::Read {
            client.setlk(&lock.name, lock.owner, FORBIDS_WRITES_BYTE, FORBIDS_WRITES_BYTE, false, false, std::process::id())?;
            // A lock of the whole file, as by `flock -s`, covers this byte without announcing a writer.
            let writer = client.getlk(&lock.name, lock.owner, WRITES_BYTE, WRITES_BYTE, true)?.filter(|other| other.start > 0);
            return if writer.is_some() { Err(PosixError::WouldBlock) } else { Ok(lock) };
        }
        if mode == LockMode::Exclusive {
            // Write locks test and set in one step, so exactly one of two racing hosts wins. They are then downgraded without a gap.
            lock.set_bytes(true)?;
        }
        lock.set_bytes(false)?;
        Ok(lock)
    }

    fn set_bytes(&self, is_write: bool) -> Result<(), PosixError> {
        let set = |byte| self.client.setlk(&self.name, self.owner, byte, byte, is_write, false, std::process::id());
        [WRITES_BYTE, FORBIDS_WRITES_BYTE].into_iter().try_for_each(set)
    }
}

impl Drop for WriteLock {
    fn drop(&mut self) {
        // This fails only if this host has withdrawn, and then the other hosts remove its locks.
        self.client.start(&self.name, Op::release_owner(Space::Range, self.client.owner(self.owner)), Box::new(drop));
    }
}

#[derive(Default)]
enum SlotState {
    #[default]
    Unlocked,
    Locked {
        lock: WriteLock,
        since: Instant,
    },
    Closed,
}

/// Holds the lock of an attachment from the first `--lock` until the detach.
#[derive(Default)]
pub(crate) struct LockSlot {
    state: Mutex<SlotState>,
}

impl LockSlot {
    /// Keeps `lock`, if there is one. It can replace an earlier lock, because a read lock is never granted beside another kind.
    pub(crate) fn keep(&self, lock: Option<WriteLock>) -> Result<(), AttachError> {
        let Some(lock) = lock else { return Ok(()) };
        let mut state = self.state.lock();
        if matches!(*state, SlotState::Closed) {
            return Err(AttachError::Detaching);
        }
        *state = SlotState::Locked { lock, since: Instant::now() };
        Ok(())
    }

    pub(crate) fn owner(&self) -> Option<u64> {
        if let SlotState::Locked { lock, .. } = &*self.state.lock() { Some(lock.owner) } else { None }
    }

    pub(crate) fn holder(&self) -> Option<Holder> {
        if let SlotState::Locked { lock, .. } = &*self.state.lock() { lock.holder.clone() } else { None }
    }

    /// Whether this holder already has a lock that allows what `mode` does. If so, that counts as a new `--lock`.
    pub(crate) fn renew(&self, name: &str, mode: LockMode) -> bool {
        let SlotState::Locked { lock, since } = &mut *self.state.lock() else { return false };
        let is_held = lock.holder.as_ref().is_some_and(|holder| holder.name == name && (holder.may_write || mode == LockMode::Read));
        if is_held {
            *since = Instant::now();
        }
        is_held
    }

    pub(crate) fn is_locked(&self) -> bool {
        self.locked_for().is_some()
    }

    /// The time since the last `--lock`.
    pub(crate) fn locked_for(&self) -> Option<Duration> {
        if let SlotState::Locked { since, .. } = *self.state.lock() { Some(since.elapsed()) } else { None }
    }

    /// Releases the lock for good. Call this only when the device can no longer write.
    pub(crate) fn close(&self) {
        *self.state.lock() = SlotState::Closed;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;

    const INO: Ino = 7;
    const APPLICATION: u64 = u64::MAX;

    fn try_lock(client: &Arc<PosixClient>, mode: LockMode) -> Option<WriteLock> {
        WriteLock::try_acquire(client, INO, mode).ok()
    }

    fn locked_bytes(client: &PosixClient) -> Vec<u64> {
        let is_locked = |byte: &u64| client.getlk(&lock_names::posix(INO), APPLICATION, *byte, *byte, true).expect("a reply").is_some();
        (0..300).filter(is_locked).collect()
    }

    #[test]
    fn a_shared_lock_joins_an_exclusive_one_and_outlasts_it() {
        let client = PosixClient::local();
        let source = try_lock(&client, LockMode::Exclusive).expect("the first lock");
        assert_eq!(locked_bytes(&client), [101, 201]);
        assert!(try_lock(&client, LockMode::Exclusive).is_none());
        let destination = try_lock(&client, LockMode::Shared).expect("a shared lock");
        drop(source);
        assert!(try_lock(&client, LockMode::Exclusive).is_none());
        drop(destination);
        assert!(locked_bytes(&client).is_empty());
    }

    #[test]
    fn either_byte_refuses_an_exclusive_lock_which_then_leaves_nothing() {
        for byte in [101, 201] {
            let client = PosixClient::local();
            client.setlk(&lock_names::posix(INO), APPLICATION, byte, byte, false, false, 1).expect("the lock of QEMU");
            assert!(try_lock(&client, LockMode::Exclusive).is_none());
            assert!(locked_bytes(&client).is_empty());
        }
    }

    #[test]
    fn readers_share_an_image_with_each_other_but_not_with_a_writer() {
        let client = PosixClient::local();
        let writer = try_lock(&client, LockMode::Exclusive).expect("the first lock");
        assert!(try_lock(&client, LockMode::Read).is_none());
        drop(writer);
        let _readers = [(); 2].map(|()| try_lock(&client, LockMode::Read).expect("a read lock"));
        assert_eq!(locked_bytes(&client), [201]);
        assert!(try_lock(&client, LockMode::Exclusive).is_none());
    }

    #[test]
    fn exactly_one_of_several_racing_requests_wins() {
        let client = PosixClient::local();
        let start = Barrier::new(4);
        let race = || {
            start.wait();
            try_lock(&client, LockMode::Exclusive)
        };
        for _ in 0..50 {
            let locks = std::thread::scope(|scope| [(); 4].map(|()| scope.spawn(race)).map(|thread| thread.join().expect("no panic")));
            assert_eq!(locks.iter().flatten().count(), 1);
        }
    }

    /// Passes all requests to the test.
    struct Master(std::sync::mpsc::Sender<(u64, Op)>);

    impl luna_dlm::PosixRequester for Master {
        fn posix(&self, token: u64, _: Name, op: Op) {
            let _ = self.0.send((token, op));
        }

        fn cancel(&self, _: u64) {}
    }

    /// The holder has not missed a heartbeat yet, so all attempts are refused at once. Only the query for the holder waits for its recovery.
    #[test]
    fn the_image_of_a_host_that_has_only_just_failed_is_locked() {
        let (sender, requests) = std::sync::mpsc::channel();
        let client = PosixClient::new(0, Arc::new(Master(sender)));
        let weak_client = Arc::downgrade(&client);
        std::thread::spawn(move || {
            let mut is_recovered = false;
            for (token, op) in requests {
                is_recovered |= matches!(op, Op::Get(_));
                let Some(client) = weak_client.upgrade() else { return };
                client.done(token, if is_recovered { Ok(None) } else { Err(PosixError::WouldBlock) });
            }
        });
        assert!(WriteLock::acquire(&client, 1, LockMode::Exclusive, None, |_| None).is_ok());
    }

    #[test]
    fn a_slot_keeps_its_lock_until_it_is_closed() {
        let client = PosixClient::local();
        let slot = LockSlot::default();
        for lock in [Some(LockMode::Exclusive), None, Some(LockMode::Shared)] {
            slot.keep(lock.and_then(|mode| try_lock(&client, mode))).expect("an open slot");
            assert!(slot.is_locked());
            assert_eq!(locked_bytes(&client), [101, 201]);
        }
        slot.close();
        std::assert_matches!(slot.keep(try_lock(&client, LockMode::Exclusive)), Err(AttachError::Detaching));
        assert!(!slot.is_locked() && locked_bytes(&client).is_empty());
    }
}
