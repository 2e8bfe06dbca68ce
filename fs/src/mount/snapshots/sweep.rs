//! Frees, in the background, the blocks on an image's deadlist that it has owned since a snapshot was deleted.
//!
//! Invariants:
//! - A sweep gives up the image's lock before it waits for a metadata pause or a freeze to end, or longer than [`MAX_LOCK_WAIT`] for
//!   another host. Otherwise a reader on a third host would queue behind it, and the guest behind that reader.
//! - A position in the deadlist is valid only while that lock is held.

use super::Snapshots;
use crate::error::{FsError, Stop};
use crate::file::open_inode::{OpenInode, OpenInodeRef};
use crate::metadata::inode;
use crate::metadata::transaction::{LockModes, Tx};
use crate::metadata::version::{self, SweepPosition};
use crate::volume::{Needs, RunResult, Wait};
use luna_dlm::{Hold, Mode, Name};
use luna_format::inode::FLAG_SWEEP;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A sweep keeps the image's lock for this time, and until it has freed something. Other hosts may use the image too.
const TURN_TIME: Duration = Duration::from_millis(200);
/// A healthy host releases an allocation group or a quota within this time.
const MAX_LOCK_WAIT: Duration = Duration::from_millis(200);

impl Snapshots<'_> {
    /// Starts the sweep of an image on a worker thread.
    pub(crate) fn sweep_soon(&self, inode: OpenInodeRef) {
        inode.must_sweep.store(false, Ordering::Release);
        if self.fs.volume.is_read_only() {
            return;
        }
        self.state.hand_overs.lock().sweeps += 1;
        let fs = Arc::clone(self.fs);
        self.fs.pool.spawn_background(move || {
            let snapshots = fs.snapshots();
            let is_done = snapshots.sweep(&inode).unwrap_or_else(|error| {
                fs.volume.log_background_error("cannot free the blocks of a deleted snapshot; trying again later", Some(inode.ino), &error);
                false
            });
            if !is_done {
                let mut unswept = snapshots.state.unswept.lock();
                if !unswept.iter().any(|other| other.ino == inode.ino) {
                    unswept.push(inode);
                }
            }
            snapshots.state.hand_overs.lock().sweeps -= 1;
        });
    }

    /// Called once a second: continues the sweeps that could not finish.
    pub(crate) fn resume_sweeps(&self) {
        let rest = std::mem::take(&mut *self.state.unswept.lock());
        rest.into_iter().for_each(|inode| self.sweep_soon(inode));
    }

    /// Returns `false` if it must continue later.
    fn sweep(&self, inode: &Arc<OpenInode>) -> Result<bool, FsError> {
        // Two sweeps of one list would free its blocks twice.
        let Some(_turn) = inode.version_turn.try_take() else { return Ok(false) };
        // A read in flight may still use a block that was dropped after it began.
        self.fs.io.with_ex(inode, Wait::Yes, |_| Ok(Some(())))?;
        while !self.must_postpone_sweep(inode) {
            if self.sweep_for_one_turn(inode)? {
                self.fs.volume.retention().note_swept(inode.ino);
                return Ok(true);
            }
            self.fs.volume.wait_until_changes_allowed()?;
        }
        Ok(false)
    }

    fn must_postpone_sweep(&self, inode: &OpenInode) -> bool {
        self.fs.stopping.load(Ordering::Acquire) || inode.version_waiters.load(Ordering::Acquire) > 0
    }

    /// Sweeps under one hold of the image's lock. Returns whether all is done.
    fn sweep_for_one_turn(&self, inode: &OpenInode) -> Result<bool, FsError> {
        let image = *inode.handle.name();
        let hold = self.fs.volume.locks.hold(&image, Mode::Ex).map_err(|e| FsError::Withdrawn(e.to_string()))?;
        let mut holds = BTreeMap::from([(image, hold)]);
        let mut position = SweepPosition::until(inode.cache.read().sweep_limit);
        let end = self.fs.volume.monotonic() + TURN_TIME;
        let mut has_freed = false;
        while holds.contains_key(&image) && (!has_freed || self.fs.volume.monotonic() < end) && !self.must_postpone_sweep(inode) {
            let step = |tx: &mut Tx<'_>| match inode::get(tx, inode.ino) {
                Ok(i) if i.flags & FLAG_SWEEP != 0 => Ok((version::sweep(tx, inode.ino, position)?, !tx.freed.is_empty())),
                Ok(_) | Err(Stop::Error(FsError::Stale)) => Ok((None, false)),
                Err(stop) => Err(stop),
            };
            let given: LockModes = holds.keys().map(|name| (*name, Mode::Ex)).collect();
            let mut needs = Needs::new();
            let ran = self.fs.volume.run_given(&given, &mut needs, Wait::ForLun, step)?;
            holds.retain(|name, _| *name == image);
            match ran {
                RunResult::Done((None, _), _) => return Ok(true),
                RunResult::Done((Some(next), freed), _) => {
                    position = next;
                    has_freed |= freed;
                }
                RunResult::WouldWait if !self.fs.volume.allows_changes() => break,
                RunResult::WouldWait => {
                    self.fs.volume.make_room_in_journal()?;
                    let wanted = given.into_keys().chain(needs.into_keys()).filter(|name| *name != image).collect();
                    self.add_holds_or_release_all(&mut holds, wanted)?;
                }
            }
        }
        Ok(false)
    }

    /// Takes further locks, in lock order. If one is slow to come, releases all holds and waits for it without them.
    fn add_holds_or_release_all(&self, holds: &mut BTreeMap<Name, Hold>, wanted: BTreeSet<Name>) -> Result<(), FsError> {
        for name in wanted {
            let granted = self.fs.volume.locks.hold_or_tell(&name, Mode::Ex, MAX_LOCK_WAIT, &mut || holds.clear());
            let hold = granted.map_err(|e| FsError::Withdrawn(e.to_string()))?;
            if holds.is_empty() {
                break;
            }
            holds.insert(name, hold);
        }
        Ok(())
    }
}
