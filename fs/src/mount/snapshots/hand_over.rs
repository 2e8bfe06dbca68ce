//! Deletes a snapshot that has only one child left, by handing its blocks over to that child.

use super::Snapshots;
use super::at_rest::{AtRest, MAX_ATTEMPTS};
use crate::error::FsError;
use crate::metadata::orphan;
use crate::metadata::transaction::Tx;
use crate::metadata::{sweep_marker, version};
use luna_format::Ino;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The most hand-overs that run concurrently.
const MAX_CONCURRENT_HAND_OVERS: usize = 4;

impl Snapshots<'_> {
    /// See [`crate::volume::Listener::hand_over_due`]. Runs on a few worker threads: it may wait for the writes of a virtual machine, and a thousand snapshots
    /// may be deleted at once.
    pub(crate) fn hand_over_soon(&self, ino: Ino) {
        let mut jobs = self.state.hand_overs.lock();
        if jobs.running.contains(&ino) || !jobs.waiting.insert(ino) || jobs.threads == MAX_CONCURRENT_HAND_OVERS {
            return;
        }
        jobs.threads += 1;
        let fs = Arc::clone(self.fs);
        self.fs.pool.spawn_background(move || {
            let snapshots = fs.snapshots();
            let next = || snapshots.state.hand_overs.lock().begin();
            while let Some(ino) = next() {
                if let Err(error) = snapshots.hand_over(ino) {
                    tracing::warn!(ino, %error, "cannot free a deleted snapshot; trying again later");
                }
                snapshots.state.hand_overs.lock().running.remove(&ino);
            }
        });
    }

    fn hand_over(&self, ino: Ino) -> Result<(), FsError> {
        let successor = |tx: &mut Tx<'_>| Ok(orphan::get_orphan(tx, ino)?.filter(|i| i.children == 1));
        // A concurrent sweep of the deleted snapshot would keep dirtying its deadlist.
        let dying = self.fs.inodes.get_or_insert(ino, &self.fs.volume.locks);
        let _turn = dying.take_version_turn();
        for _ in 0..MAX_ATTEMPTS {
            let Some(child) = self.fs.run(successor)?.map(|i| i.successor) else { break };
            // This keeps the limit of the sweep in memory until the sweep starts.
            let heir = self.fs.inodes.get_or_insert(child, &self.fs.volume.locks);
            let mut marker = None;
            let change = self.change_at_rest(AtRest { images: &[child], new: &[], closed: Some(ino) }, |tx| {
                let Some(i) = successor(tx)?.filter(|i| i.successor == child) else { return Err(FsError::Stale.into()) };
                version::hand_over(tx, ino)?;
                marker = sweep_marker::leave_behind(tx, ino, &i)?.then_some(ino);
                Ok(())
            });
            if change.is_ok() {
                self.fs.volume.retention().note_handed_over(ino, child);
            }
            match change {
                // The child was deleted too, and was handed over to its own child.
                Err(FsError::Stale) if !self.fs.stopping.load(Ordering::Acquire) => {}
                Ok(_) => return self.fs.freeing().sweep_unless_open_elsewhere(heir, marker),
                // The next sweep of the orphans tries again.
                Err(FsError::Busy | FsError::Stale | FsError::WouldBlock) => break,
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }
}
