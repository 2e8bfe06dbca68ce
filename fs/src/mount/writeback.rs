//! Background write-back: each second, `luna-sync` flushes the journal, writes back old metadata, reclaims freed blocks, trims the caches.
//!
//! Nothing here waits for another host. An error ends the current round; the function that failed withdraws the volume if necessary.

use super::Fs;
use crate::error::FsError;
use crate::file::open::open_inode::OpenInode;
use crate::metadata::cache::MAX_DIRTY_BLOCKS;
use luna_dlm::Mode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// When each kind of work was last done, as time since the mount.
#[derive(Debug, Default)]
pub struct Rounds {
    last_flush: Duration,
    last_write_back: Duration,
    last_times: Duration,
    last_tree_eviction: Duration,
}

/// Longest time that data which no application syncs stays in the volatile cache of the LUN.
const FLUSH_EVERY: Duration = Duration::from_secs(5);
/// Longest time that metadata stays dirty.
const WRITE_BACK_EVERY: Duration = Duration::from_secs(5);
/// Longest time until hosts that share a file exchange their modification times.
const TIMES_EVERY: Duration = Duration::from_secs(30);
/// The extent trees of closed files leave a well-filled cache this often.
const EVICT_TREES_EVERY: Duration = Duration::from_secs(10);
/// Each round releases idle locks while the lock cache has more than this many. Locks in use can exceed it.
const MAX_CACHED_LOCKS: usize = 12_288;

impl Fs {
    /// Returns the work of one round of `luna-sync`. It returns `false` when the file system is gone.
    pub(super) fn background_work(self: &Arc<Self>) -> impl FnMut() -> bool + Send + use<> {
        let fs = Arc::downgrade(self);
        let begun = Instant::now();
        let mut rounds = Rounds::default();
        let mut is_withdrawn = false;
        move || {
            let Some(fs) = fs.upgrade() else { return false };
            if !is_withdrawn && fs.volume.check_active().is_err() {
                is_withdrawn = true;
                let theirs = Arc::clone(&fs);
                fs.pool.spawn(move || theirs.drop_pages());
            }
            fs.io.poll_unattended();
            if let Err(e) = fs.round(&mut rounds, begun.elapsed()) {
                fs.volume.log_background_error("cannot write back in the background; trying again later", None, &e);
            }
            true
        }
    }

    /// One round of background write-back. `now` is the time since the mount. Does not wait for other hosts.
    pub fn round(self: &Arc<Self>, r: &mut Rounds, now: Duration) -> Result<(), FsError> {
        let v = &self.volume;
        self.io.copies.trim();
        v.check_active()?;
        self.io.follow_failures();
        // A write that waits for space has the lock of its file, and keeps its pages out of the cache.
        let is_wanted = |n: &Arc<OpenInode>| n.handle.available_mode() != Mode::Ex && v.locks.mode(n.handle.name()) == Mode::Ex;
        if v.disk.is_full() && self.inodes.all().iter().any(|n| is_wanted(n) || n.pages.waits_for_writes()) {
            self.io.end_waits_for_space();
        }
        for n in self.inodes.all() {
            n.update_pin();
            self.io.write_old_appends(&n);
            self.freeing().follow_announcement(n.ino);
            if n.must_sweep.load(Ordering::Acquire)
                && let Some(inode) = self.inodes.get_used(n.ino)
            {
                self.freeing().sweep_soon(inode);
            }
        }
        self.undelete().start_retention_round();
        self.freeing().resume();
        self.store_loss_marks_soon(now);
        self.update_times(r, now);
        v.journal.store_damage().map_err(|e| v.journal_failed(&e))?;
        let running = v.journal.running();
        v.journal.flush_to(running).map_err(|e| v.journal_failed(&e))?;
        self.io.trim_ring();
        self.io.follow_writer_epoch();
        if now.saturating_sub(r.last_flush) >= FLUSH_EVERY {
            r.last_flush = now;
            v.flush_data()?;
        }
        let (_, dirty) = v.meta.lock().counts();
        let used = v.journal.stats().used_blocks * 2 > v.sb().journal_blocks;
        if dirty > MAX_DIRTY_BLOCKS || used || (dirty > 0 && now.saturating_sub(r.last_write_back) >= WRITE_BACK_EVERY) {
            r.last_write_back = now;
            v.write_back_all()?;
        } else if dirty == 0 {
            r.last_write_back = now;
        }
        self.reclaim_soon();
        self.defragmenter().start_due_passes();
        if now.saturating_sub(r.last_tree_eviction) >= EVICT_TREES_EVERY {
            r.last_tree_eviction = now;
            self.drop_unused_trees();
        }
        self.trim_caches(now);
        v.locks.shrink(MAX_CACHED_LOCKS);
        Ok(())
    }

    /// Stores pending modification times, and exchanges them with the other hosts that use the same files.
    fn update_times(&self, r: &mut Rounds, now: Duration) {
        let is_exchange_due = now.saturating_sub(r.last_times) >= TIMES_EVERY;
        if is_exchange_due {
            r.last_times = now;
        }
        for n in self.inodes.all() {
            let is_pending = n.pending_mtime.load(Ordering::Acquire) != 0;
            let is_idle = is_pending && n.pin.lock().is_none();
            if is_exchange_due && !is_idle && n.handle.available_mode() != Mode::Ex {
                self.io.publish_mtime(&n);
                // Other hosts may write the file, too: release the lock, so that the next stat gets their times.
                n.handle.release_after_use();
            }
            if is_pending && let Some(inode) = self.inodes.get_used(n.ino) {
                self.io.write_mtime_if_due(inode, now);
            }
        }
    }

    /// Makes freed blocks usable, and starts a worker thread for the backlog of discards.
    pub(crate) fn reclaim_soon(self: &Arc<Self>) {
        let v = &self.volume;
        v.reclaim_without_waiting();
        let has_backlog = v.meta.lock().discards.blocks() > 0;
        if has_backlog && !v.is_discarding.swap(true, Ordering::AcqRel) {
            let fs = Arc::clone(self);
            self.pool.spawn_background(move || {
                if let Err(e) = fs.volume.discard_in_background() {
                    fs.volume.log_background_error("cannot discard freed blocks; trying again later", None, &e);
                }
                fs.volume.is_discarding.store(false, Ordering::Release);
            });
        }
    }
}
