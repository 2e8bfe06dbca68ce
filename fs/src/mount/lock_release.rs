//! Lock release: writes back and invalidates what a lock protects, before another host gets it.
//!
//! - Inode, in this order: invalidate the attributes and the pages in the kernel (`file::pages`), write buffered appends, store the pending
//!   modification time, write back the metadata, flush the data of the file, invalidate the caches of this host.
//!   If much of its metadata is dirty, most of that is written back first, while the file is still in use.
//! - Allocation group: write back its metadata, and make its pending frees durable.
//! - Quota: write back its metadata.
//! - Space lock: write back the headers of the groups (`volume/survey.rs`).
//!
//! Invariant: when `downgrade` returns `Ok`, all changes under the old mode are on the LUN, and neither this host nor its kernel caches
//! what the new mode does not protect. Otherwise another host reads old data, or this one does later. Runs on the workers of the lock
//! cache, never on a FUSE thread.

use crate::error::FsError;
use crate::file::open::open_inode::OpenInode;
use crate::metadata::lock_names::{self, Class};
use crate::metadata::rule::Rule;
use crate::metadata::transaction::LockModes;
use crate::mount::Fs;
use crate::volume::Wait;
use luna_dlm::{DowngradeError, Hooks, Job, Mode, Name, ValueBlock};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// An offset that tells the kernel to invalidate the attributes but no pages.
pub(super) const ATTRIBUTES: u64 = u64::MAX;

/// Applications wait for a lock release, so it spends at most this long on freeing unused staged blocks.
const MAX_FREEING_TIME: Duration = Duration::from_millis(20);

struct FsHooks(Weak<Fs>);

impl Fs {
    /// The hooks that the lock cache must call when locks are granted or released.
    pub fn hooks(self: &Arc<Self>) -> Arc<dyn Hooks> {
        Arc::new(FsHooks(Arc::downgrade(self)))
    }
}

impl Hooks for FsHooks {
    fn downgrade(&self, name: &Name, from: Mode, to: Mode) -> Result<Option<ValueBlock>, DowngradeError> {
        let Some(fs) = self.0.upgrade() else { return Ok(None) };
        fs.downgrade(name, from, to).map_err(Into::into)
    }

    /// Whether a full LUN refuses what applications have appended to the file. Then the release waits without a thread.
    fn delays_downgrade(&self, name: &Name, from: Mode, again: Job) -> bool {
        let Some((Class::Inode, ino)) = lock_names::split(name) else { return false };
        let Some(fs) = self.0.upgrade() else { return false };
        let inode = fs.inodes.find(ino).filter(|_| from == Mode::Ex && !fs.io.disabled.contains(Rule::FlushAppendsOnRelease));
        let is_stuck = inode.is_some_and(|inode| fs.io.has_stuck_appends(&inode));
        if is_stuck {
            fs.io.when_space(again);
        }
        is_stuck
    }

    fn granted(&self, name: &Name, from: Mode, _to: Mode, value: &ValueBlock) {
        let Some((Class::Inode, ino)) = lock_names::split(name) else { return };
        let Some(fs) = self.0.upgrade() else { return };
        fs.volume.follow_clock(i64::try_from(value[0]).unwrap_or(0));
        let Some(inode) = fs.inodes.find(ino) else { return };
        inode.granted_epoch.store(fs.volume.cluster.writer_epochs().current, Ordering::SeqCst);
        if from == Mode::Nl {
            inode.invalidate();
        }
    }

    fn expect_release(&self, name: &Name) {
        if let Some((Class::Inode, ino)) = lock_names::split(name)
            && let Some(fs) = self.0.upgrade()
        {
            fs.prepare_release(ino);
        }
    }

    fn preparation(&self, name: &Name) -> Option<Job> {
        let (Class::Inode, _) = lock_names::split(name)? else { return None };
        let fs = self.0.upgrade().filter(|fs| fs.volume.has_long_write_back(name))?;
        let name = *name;
        // A persistent error will recur when the lock is released.
        Some(Box::new(move || _ = fs.volume.write_back_early(&name)))
    }

    fn value(&self, name: &Name) -> Option<ValueBlock> {
        let (Class::Inode, ino) = lock_names::split(name)? else { return None };
        self.0.upgrade()?.inodes.find(ino)?.mtime_value()
    }
}

impl Fs {
    /// Frees unused staged blocks and writes back the metadata while writes to the file continue. A host that takes a snapshot needs both,
    /// and doing them during the lock release would stall the writes.
    fn prepare_release(self: &Arc<Self>, ino: u64) {
        if self.stopping.load(Ordering::Acquire) {
            return;
        }
        let is_ex = |inode: &OpenInode| inode.handle.available_mode() == Mode::Ex;
        let Some(inode) = self.inodes.get_used(ino).filter(|i| is_ex(i) && i.allocated_ahead.load(Ordering::Relaxed)) else { return };
        let fs = Arc::clone(self);
        self.pool.spawn(move || {
            let Some(_turn) = inode.version_turn.try_take() else { return };
            // A persistent error will recur when the lock is released.
            let freed = fs.io.free_staged_online(&inode, &|| is_ex(&inode));
            if freed.is_ok() && is_ex(&inode) {
                let _ = fs.volume.write_back(inode.handle.name());
            }
        });
    }

    fn downgrade(self: &Arc<Self>, name: &Name, from: Mode, to: Mode) -> Result<Option<ValueBlock>, FsError> {
        match lock_names::split(name) {
            Some((Class::Inode, ino)) => self.downgrade_inode(name, ino, from, to),
            Some((Class::Group | Class::Quota, _)) => {
                self.volume.write_back(name)?;
                if !to.covers(Mode::Cr) {
                    self.volume.invalidate_lock(name);
                }
                Ok(None)
            }
            Some((Class::Space, _)) => self.volume.downgrade_space_lock(from, to).map(|()| None),
            _ => Ok(None),
        }
    }

    fn downgrade_inode(self: &Arc<Self>, name: &Name, ino: u64, from: Mode, to: Mode) -> Result<Option<ValueBlock>, FsError> {
        // A counted reference: if the last handle closes meanwhile, the next open must find this inode and the transfers that wait in it.
        let inode = self.inodes.get_used(ino);
        if from.covers(Mode::Pr)
            && !to.covers(Mode::Pr)
            && let Some(invalidate) = self.kernel.invalidate.get()
            && let Err(e) = invalidate(ino, ATTRIBUTES, 0)
        {
            tracing::trace!(ino, error = %e, "the kernel has no cached attributes of this inode");
        }
        if let Some(inode) = &inode {
            inode.pages.invalidate_for_downgrade(from, to);
        }
        if from == Mode::Ex
            && let Some(inode) = &inode
        {
            if !self.io.disabled.contains(Rule::FlushAppendsOnRelease) {
                self.io.close_appends(inode);
            }
            inode.ahead.forget();
        }
        if from == Mode::Ex && !to.writes() && !self.has_stored_all.load(Ordering::Acquire) {
            let held = LockModes::from([(*name, from)]);
            if inode.as_ref().is_some_and(|n| n.allocated_ahead.load(Ordering::Relaxed)) {
                // Most were freed before (`prepare_release`). What cannot be freed without waiting stays: a snapshot frees it.
                let end = self.volume.monotonic() + MAX_FREEING_TIME;
                while self.volume.monotonic() < end && matches!(self.io.free_some_staged(ino, &held, Wait::ForLun), Ok(Some(false))) {}
            }
            // A host that may still write, or that takes turns with another, keeps the time in memory, and the value block shows it to the others.
            // Storing it would cost a journal record, a home block and a flush for each transfer between two writers.
            // During `luna freeze`, storing it would make the other host wait for the thaw.
            if !inode.as_ref().is_some_and(|n| to == Mode::Nl && n.turns.is_over() || !self.volume.allows_changes()) {
                self.io.write_mtime_on_release(ino, inode.as_deref().map(|n| &**n), &held)?;
            }
        }
        let value = inode.as_ref().and_then(|n| n.mtime_value());
        if from == Mode::Ex {
            self.volume.write_back(name)?;
            if !self.io.disabled.contains(Rule::TrimAtRelease) {
                self.io.trim_ring();
            }
        }
        // Another host that reads this data and calls fsync cannot know that it is not durable yet.
        if from.writes() && !to.writes() {
            self.volume.flush_data_of(ino)?;
        }
        if !to.covers(Mode::Cr) {
            self.volume.invalidate_lock(name);
            if let Some(inode) = &inode {
                inode.invalidate();
            }
        }
        Ok(value)
    }
}
