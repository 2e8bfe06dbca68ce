//! QEMU's image locks. It holds a shared lock on byte 100 + n while it has permission n, and on byte 200 + n while it denies that permission
//! to others. It finds a conflict by testing the other byte of each pair, after it has locked its own.

use super::Fs;
use crate::file::mirror::table::{Lock, QemuWriter};
use crate::metadata::lock_names;
use luna_dlm::posix::{PosixError, Space};
use luna_format::Ino;
use std::collections::BTreeSet;
use std::ops::Range;

/// From `RAW_LOCK_PERM_BASE` on. The first permission is `BLK_PERM_CONSISTENT_READ`.
const PERMISSION_BYTES: Range<u64> = 100..105;
/// From `RAW_LOCK_SHARED_BASE` on.
const DENIAL_BYTES: Range<u64> = 200..205;
/// `BLK_PERM_WRITE`.
const WRITE_BYTE: u64 = 101;
/// The kernel scrambles the owners of applications, and attached images count from 1.
const TESTING_OWNER: u64 = u64::MAX;

pub(super) fn is_qemu_lock(start: u64, end: u64) -> bool {
    PERMISSION_BYTES.contains(&start) && PERMISSION_BYTES.contains(&end)
}

fn counterpart(byte: u64) -> u64 {
    let distance = DENIAL_BYTES.start - PERMISSION_BYTES.start;
    if PERMISSION_BYTES.contains(&byte) { byte + distance } else { byte - distance }
}

impl Lock {
    pub(super) fn is_of_qemu(&self) -> bool {
        !self.is_exclusive && [PERMISSION_BYTES, DENIAL_BYTES].iter().any(|bytes| bytes.contains(&self.start) && bytes.contains(&self.end))
    }

    /// Whether this only announces a reader that allows others to write.
    pub(super) fn tolerates_writers(&self) -> bool {
        self.is_of_qemu() && self.end == PERMISSION_BYTES.start
    }
}

impl Fs {
    /// A QEMU on another host that has locked the image for writing.
    pub(super) fn remote_qemu_writer(&self, ino: Ino) -> Result<Option<QemuWriter>, PosixError> {
        let holder = self.posix.getlk(&lock_names::posix(ino), TESTING_OWNER, WRITE_BYTE, WRITE_BYTE, true)?;
        let remote = holder.filter(|lock| is_qemu_lock(lock.start, lock.end) && lock.owner.slot != self.volume.slot);
        Ok(remote.map(|lock| QemuWriter { slot: lock.owner.slot, owner: lock.owner.id, pid: lock.pid }))
    }

    /// Calls `retake` unless QEMU would refuse `locks` beside those of another host. This host must have no lock on the file yet.
    ///
    /// A test reveals only one holder of a byte, and ignores its own owner. So one owner stands in for all processes of this host.
    pub(super) fn with_qemu_tests(
        &self,
        ino: Ino,
        locks: &[Lock],
        retake: impl FnOnce() -> Result<(), PosixError>,
    ) -> Result<(), PosixError> {
        let name = lock_names::posix(ino);
        let bytes: BTreeSet<u64> = locks.iter().filter(|lock| lock.is_of_qemu()).flat_map(|lock| lock.start..=lock.end).collect();
        let lock = |byte: &u64| self.posix.setlk(&name, TESTING_OWNER, *byte, *byte, false, false, 0);
        let test = |byte| match self.posix.getlk(&name, TESTING_OWNER, byte, byte, true)? {
            Some(_) => Err(PosixError::WouldBlock),
            None => Ok(()),
        };
        let tested = bytes.iter().try_for_each(lock).and_then(|()| bytes.iter().copied().map(counterpart).try_for_each(test));
        let retaken = tested.and_then(|()| retake());
        self.posix.release_owner(&name, Space::Range, TESTING_OWNER).and(retaken)
    }
}
