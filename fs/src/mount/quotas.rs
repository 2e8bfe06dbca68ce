//! Quotas of directory trees (`metadata::quota`): what `luna quota` asks for, and what `df` shows.
//!
//! `luna quota` gives a directory its quota first, and then walks through the tree and charges each file, every directory before its
//! entries. New files take the quota of their directory. Files that are renamed meanwhile can be missed, so a final pass charges them.

use super::Fs;
pub(crate) use super::quota_use::QuotaUse;
use crate::error::FsError;
use crate::metadata::dir::Target;
use crate::metadata::{dir, inode, lock_names, quota, version};
use crate::volume::{Needs, RunResult, Totals, Wait};
use luna_dlm::Mode;
use luna_format::attribute::{self, QuotaRequest};
use luna_format::inode::{FLAG_QUOTA, is_dir};
use luna_format::quota::{Amount, NO_LIMIT};
use luna_format::{BlockNo, Ino, Slot};
use std::sync::Arc;
use std::time::Duration;

/// Cached usage that is older than this is refreshed in the background when `df` asks for it.
const USAGE_TTL: Duration = Duration::from_secs(2);
/// Entries read per transaction.
const ENTRIES_PER_PAGE: usize = 256;

pub(crate) const QUOTA: &[u8] = attribute::QUOTA.as_bytes();

/// `None`: the file was removed meanwhile, or its number has another use.
fn unless_removed<T>(got: Result<T, FsError>) -> Result<Option<T>, FsError> {
    match got {
        Err(FsError::Stale | FsError::NotDir | FsError::Exists) => Ok(None),
        got => got.map(Some),
    }
}

fn show_limit(n: i64) -> String {
    if n >= NO_LIMIT { "none".into() } else { n.to_string() }
}

/// The blocks and inodes for statfs(2), each as the total and the free number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SpaceShown {
    /// Blocks.
    pub(crate) blocks: [u64; 2],
    /// Free blocks that data can use.
    pub(crate) data: u64,
    /// Files.
    pub(crate) files: [u64; 2],
}

impl SpaceShown {
    fn of_volume(t: Totals) -> Self {
        Self { blocks: [t.blocks, t.free], data: t.free.saturating_sub(t.free_meta), files: [t.blocks, t.metadata_room()] }
    }

    fn within(self, q: &QuotaUse) -> Self {
        let [blocks, files] = q.left();
        let cap = |all: [u64; 2], limit: i64, left: Option<u64>| match left {
            None => all,
            Some(left) => [(limit as u64).min(all[0]), left.min(all[1])],
        };
        let [total, free] = cap(self.blocks, q.limit.blocks, blocks);
        Self { blocks: [total, free], data: self.data.min(free), files: cap(self.files, q.limit.files, files) }
    }
}

impl Fs {
    /// What a quota allows and what its files use. Each slot is read on its own: waiting for a failed host must not block the grants of the
    /// others. So the numbers are exact only if no host allocates meanwhile.
    pub(crate) fn read_quota(&self, quota: BlockNo) -> Result<QuotaUse, FsError> {
        let q = self.run(|tx| quota::read_limits(tx, quota))?;
        let mut used = q.limit - q.free;
        for slot in 0..self.volume.sb().slots as Slot {
            used = used - self.run(|tx| quota::read_grant(tx, quota, slot))?;
        }
        // Retained images are given up when their space is needed.
        let used = used - self.volume.retention().retained_in_quota(quota).min(used.max(Amount::default()));
        Ok(QuotaUse { quota, dir: q.dir, limit: q.limit, used, is_counting: q.is_counting != 0 })
    }

    /// The value of [`QUOTA`].
    pub(crate) fn describe_quota(&self, ino: Ino) -> Result<Vec<u8>, FsError> {
        let quota = self.run_reading([ino], |tx| Ok(inode::get(tx, ino)?.quota))?;
        if quota == 0 {
            return Err(FsError::NoAttribute);
        }
        let q = self.read_quota(quota)?;
        let [blocks, files] = [q.limit.blocks, q.limit.files].map(show_limit);
        Ok(format!("{} {} {blocks} {files} {} {} {}", q.quota, q.dir, q.used.blocks, q.used.files, u8::from(q.is_counting)).into_bytes())
    }

    /// Handles a write of the [`QUOTA`] attribute. A long walk through a tree ends when `should_continue` returns `false`.
    pub(crate) fn change_quota(self: &Arc<Self>, ino: Ino, command: &[u8], should_continue: &dyn Fn() -> bool) -> Result<(), FsError> {
        match QuotaRequest::parse(command).ok_or(FsError::Invalid("a command for quotas"))? {
            QuotaRequest::Limit { blocks, files } => {
                let stored = |limit: Option<u64>| limit.map_or(NO_LIMIT, u64::cast_signed);
                let limit = Amount { blocks: stored(blocks), files: stored(files) };
                self.run(|tx| quota::set(tx, ino, limit)).map(|_| ())
            }
            QuotaRequest::Join(quota) => self.join_quota(ino, (quota.block, quota.dir)),
            QuotaRequest::Charge(to) => self.run(|tx| quota::follow_in_advance(tx, ino, to.block, to.dir)),
            QuotaRequest::Counted => {
                // Repeat until a pass finds nothing, because more files may have been renamed meanwhile.
                while self.charge_remaining(ino, should_continue)? {}
                self.run(|tx| quota::end_counting(tx, ino))
            }
            QuotaRequest::Remove => self.remove_quota(ino),
        }
    }

    /// Charges the file to this quota from now on, along with the unnamed snapshots from which it inherits blocks.
    fn join_quota(self: &Arc<Self>, ino: Ino, to: (BlockNo, Ino)) -> Result<(), FsError> {
        let mut next = Some(ino);
        while let Some(ino) = next {
            if !self.run_reading([ino], |tx| Ok(inode::get(tx, ino)?.has_known_inherited()))? {
                // An older release created it without a count of inherited blocks. Changes during the count accumulate from zero, and are
                // added.
                self.run(|tx| version::set_inherited(tx, ino, Some(0)))?;
                let (owned, all) = self.snapshots().own_blocks(ino)?;
                self.run(|tx| {
                    let more = inode::get(tx, ino)?.inherited;
                    version::set_inherited(tx, ino, Some(more + all as i64 - owned as i64))
                })?;
            }
            next = self.run(|tx| quota::join(tx, ino, to))?;
        }
        Ok(())
    }

    /// Charges the files below a quota's directory that are not charged to it yet. Returns whether there were any.
    fn charge_remaining(self: &Arc<Self>, top: Ino, should_continue: &dyn Fn() -> bool) -> Result<bool, FsError> {
        let quota = self.run_reading([top], |tx| quota::own_quota(tx, top))?;
        let mut todo = vec![(top, 0)];
        let mut has_more = false;
        while let Some((dir, after)) = todo.pop() {
            if !should_continue() {
                return Err(FsError::Interrupted);
            }
            let Some(page) = unless_removed(self.run_reading([dir], |tx| dir::list(tx, dir, after, ENTRIES_PER_PAGE)))? else { continue };
            todo.extend(page.last().map(|last| (dir, last.hash)));
            for Target { ino, generation, .. } in page.into_iter().map(|entry| entry.target) {
                let i = unless_removed(self.run_reading([ino], |tx| inode::get(tx, ino)))?;
                let Some(i) = i.filter(|i| i.generation == generation && i.flags & FLAG_QUOTA == 0) else { continue };
                if i.quota != quota {
                    if unless_removed(self.join_quota(ino, (quota, top)))?.is_none() {
                        continue;
                    }
                    has_more = true;
                }
                if is_dir(i.mode) {
                    todo.push((ino, 0));
                }
            }
        }
        Ok(has_more)
    }

    fn remove_quota(self: &Arc<Self>, dir: Ino) -> Result<(), FsError> {
        let (quota, above) = self.run(|tx| {
            let quota = quota::own_quota(tx, dir)?;
            let parent = inode::get(tx, dir)?.parent;
            let above = inode::get(tx, parent)?.quota;
            Ok((quota, if above == 0 { (0, 0) } else { (above, quota::read_limits(tx, above)?.dir) }))
        })?;
        // Move the orphans too: deleted files that are still open, and deleted snapshots that still have children.
        for slot in 0..self.volume.sb().slots as Slot {
            let mut after = 0;
            loop {
                let page = self.run(|tx| dir::list(tx, tx.sb.orphan_dir(slot), after, ENTRIES_PER_PAGE))?;
                let Some(last) = page.last().map(|e| e.hash) else { break };
                for orphan in page.iter().map(|e| e.target.ino) {
                    // It may have been freed meanwhile.
                    if self.run(|tx| inode::get(tx, orphan)).is_ok_and(|i| i.quota == quota && i.flags & FLAG_QUOTA == 0) {
                        self.join_quota(orphan, above)?;
                    }
                }
                after = last;
            }
        }
        self.run(|tx| quota::remove(tx, dir))
    }

    /// What `df` shows for a file, from memory if possible. `None`: the answer needs the LUN or other hosts; then ask [`Self::refresh_space`].
    pub(crate) fn space_shown(self: &Arc<Self>, ino: Ino) -> Option<SpaceShown> {
        let volume = SpaceShown::of_volume(self.volume.available());
        if ino == self.volume.sb().root_ino {
            return Some(volume);
        }
        let is_degraded = self.volume.cluster.is_degraded();
        let mut needs = Needs::from([(lock_names::inode(ino), Mode::Cr)]);
        let quota = match self.volume.run_with(&mut needs, Wait::No, |tx| Ok(inode::get(tx, ino)?.quota)) {
            Ok(RunResult::Done(0, _)) | Err(_) => return Some(volume),
            Ok(RunResult::Done(quota, _)) => quota,
            Ok(RunResult::WouldWait) => return is_degraded.then_some(volume),
        };
        let mut shown = self.quotas_shown.lock();
        let Some((at, known)) = shown.get_mut(&quota) else { return is_degraded.then_some(volume) };
        let now = self.volume.monotonic();
        if now.saturating_sub(*at) > USAGE_TTL && !is_degraded {
            // Reset the age now, so that at most one refresh starts per `USAGE_TTL`, even while an earlier one is waiting for a host.
            *at = now;
            let fs = Arc::clone(self);
            self.pool.spawn_background(move || _ = fs.refresh_space(ino));
        }
        Some(volume.within(known))
    }

    /// Free blocks for data below a directory. May wait for other hosts.
    ///
    /// # Errors
    /// The directory was removed, or this host has withdrawn.
    pub fn free_below(&self, dir: Ino) -> Result<u64, FsError> {
        self.refresh_space(dir).map(|shown| shown.data)
    }

    /// What `df` shows for a file. May wait for other hosts.
    pub(crate) fn refresh_space(&self, ino: Ino) -> Result<SpaceShown, FsError> {
        let volume = SpaceShown::of_volume(self.volume.available());
        let quota = self.run_reading([ino], |tx| Ok(inode::get(tx, ino)?.quota))?;
        if quota == 0 {
            return Ok(volume);
        }
        let q = self.read_quota(quota)?;
        let now = self.volume.monotonic();
        let mut shown = self.quotas_shown.lock();
        shown.retain(|_, (at, _)| now.saturating_sub(*at) < USAGE_TTL * 30);
        shown.insert(quota, (now, q));
        Ok(volume.within(&q))
    }
}
