//! Operations that break the invariants of a volume, so that the simulator can prove that it notices the damage.
//!
//! This module exists only with the cargo feature `fault-injection`.

use super::Volume;
use crate::error::FsError;
use crate::metadata::alloc::remove_pending_free;
use luna_dlm::Name;

impl Volume {
    /// Lets undelete retain files that are too small to be disk images.
    pub fn set_min_image_bytes(&self, bytes: u64) {
        self.meta.lock().min_image_bytes = Some(bytes);
    }

    /// Writes back even single blocks early and through the queue, and lets a routine write-back give way after one request.
    pub fn use_tiny_write_backs(&self) {
        self.has_tiny_write_backs.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Whether a release of this lock would have to write anything back.
    pub fn has_dirty_blocks(&self, name: &Name) -> bool {
        self.meta.lock().count_dirty(name, 1) > 0
    }

    /// Breaks rule R9: freed blocks are reused before the transaction that freed them is durable.
    pub fn forget_freed(&self) {
        let mut meta = self.meta.lock();
        let freed: Vec<_> = meta.pending_free.keys().copied().collect();
        freed.into_iter().for_each(|start| remove_pending_free(&mut meta, &self.sb(), start));
    }

    /// Keeps only the batch of the newest image of each dirty block, so that records with older images are retired too early.
    pub fn forget_older_batches(&self) {
        self.meta.lock().forget_older_batches();
    }

    /// Makes the next lock release skip the flush of the data that this host has written to the file.
    pub fn forget_unflushed_writes(&self) {
        self.unflushed.clear();
    }

    /// Breaks invariant I6: writes back the blocks under a lock while another write-back may be running.
    ///
    /// # Errors
    /// The LUN has failed, or this host has withdrawn.
    pub fn write_back_out_of_turn(&self, name: &Name) -> Result<(), FsError> {
        self.write_back_lock(name, None)
    }
}
