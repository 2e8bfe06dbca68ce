//! Finds the processes of this host that have locked a file. The kernel does not list the locks of a FUSE file system in `/proc/locks`.

use super::Fs;
use crate::metadata::lock_names;
use luna_format::Ino;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

/// Each probe may be a message to the master of the lock.
const MAX_PROBES: usize = 64;

impl Fs {
    /// The IDs of the processes that took the locks which this host holds on a file. May wait for other hosts.
    ///
    /// A probe reveals only one holder of a shared range. QEMU's locks are all shared, so the handles remember who took those.
    pub fn lock_holders(&self, ino: Ino) -> BTreeSet<u32> {
        let qemus = self.files.filter_map(|file| (file.ino() == ino).then(|| file.qemu_pid.load(Ordering::Relaxed)));
        let mut holders: BTreeSet<u32> = qemus.into_iter().filter(|pid| *pid != 0).collect();
        let mut unprobed = vec![(0, u64::MAX)];
        for _ in 0..MAX_PROBES {
            let Some((start, end)) = unprobed.pop() else { break };
            let Ok(Some(lock)) = self.posix.getlk(&lock_names::posix(ino), 0, start, end, true) else { continue };
            if lock.owner.slot == self.volume.slot {
                holders.insert(lock.pid);
            }
            if lock.start > start {
                unprobed.push((start, lock.start - 1));
            }
            if lock.end < end {
                unprobed.push((lock.end + 1, end));
            }
        }
        holders
    }
}
