//! Runs a transaction while images are at rest.
//!
//! An image is *at rest* while no write to it is in flight and its tree is on the LUN. So a snapshot contains every write that completed
//! before it, and none that was submitted after it. Writes are blocked for one transaction; slower work is done beforehand. A group of
//! images is snapshotted in one transaction.
//!
//! Invariant: no thread waits for a lock while it blocks writes. If one is missing, it lets the writes continue, gets the lock, and tries
//! again. Otherwise two hosts could wait for each other.

use super::Snapshots;
use crate::error::{FsError, Step};
use crate::file::open::open_inode::OpenInodeRef;
use crate::file::pages::InodeAccess;
use crate::metadata::lock_names::{self, Class};
use crate::metadata::rule::Rule;
use crate::metadata::transaction::Tx;
use crate::metadata::version;
use crate::volume::{Needs, RunResult, Wait};
use luna_dlm::{LockError, Mode, Name};
use luna_format::{Ino, Kind};
use luna_journal::Sequence;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Attempts to get all locks at once.
pub(super) const MAX_ATTEMPTS: u64 = 1000;
/// The time limit for each pass that frees unused blocks of one image before a snapshot. A fast writer keeps staging new ones.
const MAX_FREEING_TIME: Duration = Duration::from_secs(5);

/// The files of a change that needs them at rest.
pub(super) struct AtRest<'a> {
    /// No write to them is in flight, and their trees are on the LUN.
    pub(super) images: &'a [Ino],
    /// New and empty. No write to them is in flight either: an application may have found them already.
    pub(super) new: &'a [Ino],
    /// No host has it open, and its tree is on the LUN.
    pub(super) closed: Option<Ino>,
}

impl Snapshots<'_> {
    /// Runs a change while no write to these files is in flight, and the trees of the images are on the LUN.
    ///
    /// # Errors
    /// `Busy`: an application has `closed` open.
    pub(super) fn change_at_rest(&self, files: AtRest<'_>, mut change: impl FnMut(&mut Tx<'_>) -> Step<()>) -> Result<Sequence, FsError> {
        self.repeat_change_at_rest(files, &mut change)
    }

    /// Takes a trait object, so that it is not compiled again for each command.
    fn repeat_change_at_rest(
        &self,
        AtRest { images, new, closed }: AtRest<'_>,
        change: &mut dyn FnMut(&mut Tx<'_>) -> Step<()>,
    ) -> Result<Sequence, FsError> {
        // Lock in inode order, or two commands could deadlock.
        let all: BTreeSet<Ino> = images.iter().chain(new).copied().collect();
        let inodes: Vec<_> = all.into_iter().map(|image| self.fs.inodes.get_or_insert(image, &self.fs.volume.locks)).collect();
        let _turns: Vec<_> = inodes.iter().map(|inode| inode.take_version_turn()).collect();
        let mut change = |tx: &mut Tx<'_>| {
            if closed.is_some_and(|ino| self.fs.volume.is_open(ino)) { Err(FsError::Busy.into()) } else { change(tx) }
        };
        let has_tree: Vec<bool> =
            inodes.iter().map(|inode| images.contains(&inode.ino) && !self.fs.io.disabled.contains(Rule::WriteTreeBefore)).collect();
        let mut needs = Needs::new();
        for attempt in 0..MAX_ATTEMPTS {
            if self.fs.stopping.load(Ordering::Acquire) {
                return Err(FsError::WouldBlock);
            }
            self.ticket.check()?;
            if let Some(ino) = closed {
                self.fs.volume.write_back(&lock_names::inode(ino))?;
                // This host keeps the lock in its cache.
                match self.fs.volume.locks.try_want(&lock_names::open(ino), Mode::Ex) {
                    Ok(_) => {}
                    Err(LockError::WouldBlock) => return Err(FsError::Busy),
                    Err(e @ LockError::Withdrawn) => return Err(FsError::Withdrawn(e.to_string())),
                }
            }
            // Do most of the work now, while writes continue.
            for (inode, has_tree) in inodes.iter().zip(&has_tree) {
                if !has_tree {
                    self.fs.io.with_ex(inode, Wait::Yes, |_| Ok(Some(())))?;
                    continue;
                }
                let time_limit = || {
                    let end = self.fs.volume.monotonic() + MAX_FREEING_TIME;
                    move || self.fs.volume.monotonic() < end && !self.fs.stopping.load(Ordering::Acquire)
                };
                if !new.is_empty() && attempt == 0 {
                    self.fs.io.free_rounding(inode, &time_limit())?;
                }
                self.fs.io.free_staged_online(inode, &time_limit())?;
                self.fs.volume.write_back(inode.handle.name())?;
                self.fs.volume.flush_data_of(inode.ino)?;
            }
            let done = self.try_change_at_rest((&inodes, &has_tree), closed, &mut needs, &mut change);
            inodes.iter().for_each(|inode| inode.handle.finished());
            if let Some(seq) = done? {
                return Ok(seq);
            }
            self.fs.volume.prepare(&mut needs, &mut change)?;
            self.fs.volume.sleep(Duration::from_millis(attempt.min(20)));
        }
        Err(FsError::WouldBlock)
    }

    /// Returns `None` if it lacks a lock or other resource, and must be retried.
    fn try_change_at_rest(
        &self,
        (inodes, has_tree): (&[OpenInodeRef], &[bool]),
        closed: Option<Ino>,
        needs: &mut Needs,
        change: &mut impl FnMut(&mut Tx<'_>) -> Step<()>,
    ) -> Result<Option<Sequence>, FsError> {
        // Other inodes, such as the origin of a clone, are locked up front. If they were only tried, hosts that need the same ones could
        // livelock.
        let is_other = |name: &Name| inodes.iter().all(|inode| inode.handle.name() != name);
        let is_inode = |name: &Name| matches!(lock_names::split(name), Some((Class::Inode, _)));
        let others: Needs = needs.extract_if(.., |name, mode| *mode == Mode::Ex && is_inode(name) && is_other(name)).collect();
        let mut at_rest = |all: &[InodeAccess]| {
            // No host can open that file until this is dropped.
            let open_lock = closed.map(|ino| self.fs.volume.locks.try_hold(&lock_names::open(ino), Mode::Ex));
            if matches!(open_lock, Some(None)) {
                return Ok(None);
            }
            let mut held = others.clone();
            for ((inode, access), has_tree) in inodes.iter().zip(all).zip(has_tree) {
                if *has_tree && !self.fs.io.free_staged(inode, access, Wait::ForLun)? {
                    return Ok(None);
                }
                if *has_tree {
                    self.fs.volume.write_back(inode.handle.name())?;
                }
                needs.remove(inode.handle.name());
                held.append(&mut access.held_locks(&inode.handle));
            }
            if !self.fs.io.disabled.contains(Rule::TrimBeforeRollback) {
                self.fs.io.trim_ring();
            }
            let ran = self.fs.volume.run_for(&self.ticket, &held, needs, Wait::ForLun, |tx| {
                tx.reveal_data();
                change(tx)?;
                Ok(inodes.iter().map(|inode| tx.effects.contains(&version::content_replaced(inode.ino))).collect::<Vec<bool>>())
            });
            match ran {
                Ok(RunResult::Done(has_new_tree, seq)) => {
                    for (inode, has_new_tree) in inodes.iter().zip(has_new_tree) {
                        // The nodes of another tree can lie where older ones were, and the deadlist may belong to another version now.
                        let kept = (!has_new_tree).then_some(Kind::ExtentNode);
                        self.fs.volume.meta.lock().drop_clean_except(inode.handle.name(), kept);
                    }
                    Ok(Some(seq))
                }
                Ok(RunResult::WouldWait) | Err(FsError::WouldBlock) => Ok(None),
                Err(e) => Err(e),
            }
        };
        if self.fs.io.disabled.contains(Rule::KeepWritesAway) {
            let (all, _others) = self.fs.io.hold_all(inodes, &others)?;
            return at_rest(&all);
        }
        self.fs.io.with_all_ex(inodes, &others, at_rest)
    }
}
