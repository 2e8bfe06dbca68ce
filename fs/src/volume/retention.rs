//! Finds the retained images (`metadata::retained`), and frees those that have expired or are purged.
//!
//! An image expires in the sweep of its orphan directory. That is done by the host in the slot, which normally deleted the image by the same
//! clock, or by the first member if the slot is unused.
//!
//! Invariant: a thread that may hold the lock of a file locks a retained image only after it has found it closed on all hosts. The writer
//! of an open one may be waiting for space too, with the lock of that image.

use super::inventory::{DeletedOrigin, Image, Listing};
use super::reaper::{Reaped, free_marked, reap, run_exclusively};
use super::{ImageEvent, Needs, PATIENCE, RunResult, Totals, Volume, Wait, statfs};
use crate::error::{FsError, Step, Stop};
use crate::metadata::change_time::stamp;
use crate::metadata::extent::{self, RunKind};
use crate::metadata::transaction::Tx;
use crate::metadata::{dir, inode, orphan, retained};
use luna_format::ag::SEGMENT_BLOCKS;
use luna_format::dir::is_retained_entry;
use luna_format::inode::{FLAG_REAPING, FLAG_RETAINED, FLAG_SWEEP, Inode, MAX_SIZE};
use luna_format::quota::Amount;
use luna_format::retained::printable;
use luna_format::{BLOCK_U64, BlockNo, Ino, Slot};
use std::collections::BTreeMap;
use std::time::Duration;

/// Directory entries or extents read per transaction.
const PAGE: usize = 256;
/// Attempts to find an image closed. Another host that inspects it has its open lock for a moment, too.
const OPEN_ATTEMPTS: u32 = 3;
/// Attempts to free a marked image while the journal is full, or while other hosts need the same locks.
const FREE_ATTEMPTS: u32 = 100;
/// Attempts to read an orphan directory that was contended within [`CONTENTION_MEMORY`].
const CONTENDED_ATTEMPTS: u32 = 20;
const CONTENTION_MEMORY: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(5);

/// The result of an attempt to free a retained image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Freed {
    Done {
        path: String,
    },
    /// A host has the image open.
    InUse,
    /// It was restored or freed meanwhile.
    NotRetained,
    /// It is newer than the inventory said.
    Changed,
}

impl Volume {
    /// Sets how long deleted images are retained; zero turns retention off. `host` is the name of this host, for their notes.
    pub fn set_retention(&self, period: Duration, host: &str) {
        let mut current = self.retention.period.lock();
        if current.replace(period) != Some(period) {
            self.meta.lock().retaining_host = (!period.is_zero()).then(|| host.to_owned());
        }
    }

    /// How long deleted images are retained; zero if they are not.
    pub fn retention_period(&self) -> Duration {
        self.retention.period.lock().unwrap_or_default()
    }

    /// Whether the volume can have retained images. If not, they cost neither a lock nor a read.
    pub(crate) fn may_have_retained(&self) -> bool {
        !self.retention_period().is_zero() || !self.retention.inventory.lock().images().is_empty()
    }

    /// The blocks of the retained images that no host has open, as of a few seconds ago.
    pub fn retained_blocks(&self) -> u64 {
        self.retention.inventory.lock().blocks()
    }

    /// Like [`Self::retained_blocks`], but up to date. May wait for other hosts.
    ///
    /// # Errors
    /// This host has withdrawn.
    pub fn count_retained_blocks(&self) -> Result<u64, FsError> {
        if self.may_have_retained() {
            self.refresh_retained()?;
        }
        Ok(self.retained_blocks())
    }

    /// What these images count for a quota.
    pub(crate) fn retained_in_quota(&self, quota: BlockNo) -> Amount {
        self.retention.inventory.lock().charged_to(quota)
    }

    /// Like [`statfs`], but counts the blocks of retained images as free, because they are given up when they are needed.
    pub fn available(&self) -> Totals {
        let totals = statfs(self);
        Totals { free: (totals.free + self.retained_blocks()).min(totals.blocks).max(totals.free), ..totals }
    }

    /// Logs what has happened to disk images since the last call, and returns the events for the membership log. `is_last`: the mount is ending.
    pub fn take_image_events(&self, is_last: bool) -> Vec<ImageEvent> {
        self.image_events.take_reports(self.monotonic(), is_last)
    }

    /// The inode numbers and generations of the retained images that a slot lists.
    pub(crate) fn list_retained(&self, slot: Slot) -> Result<BTreeMap<Ino, u64>, FsError> {
        let mut found = BTreeMap::new();
        let mut after = 0;
        loop {
            let page = self.run(|tx| dir::list(tx, tx.sb.orphan_dir(slot), after, PAGE))?;
            let Some(last) = page.last() else { return Ok(found) };
            after = last.hash;
            let retained = page.iter().filter(|entry| is_retained_entry(&entry.name));
            found.extend(retained.map(|entry| (entry.target.ino, entry.target.generation)));
        }
    }

    /// Updates the inventory for all slots. A directory that has not changed costs no I/O and no message.
    pub(crate) fn refresh_retained(&self) -> Result<(), FsError> {
        let slots: Vec<Slot> = (0..self.sb().slots as Slot).collect();
        self.refresh_slots(&slots)?;
        *self.retention.refreshed_at.lock() = Some(self.monotonic());
        Ok(())
    }

    /// Whether the inventory of the other slots is older than this.
    pub(super) fn is_inventory_older(&self, age: Duration) -> bool {
        self.retention.refreshed_at.lock().is_none_or(|then| self.monotonic().saturating_sub(then) >= age)
    }

    fn refresh_slots(&self, slots: &[Slot]) -> Result<(), FsError> {
        for slot in slots {
            self.skip_damage(self.sb().orphan_dir(*slot), self.relist(*slot))?;
        }
        self.retention.inventory.lock().remove_unlisted();
        for slot in slots {
            let uninspected = self.retention.inventory.lock().uninspected(*slot);
            for ino in uninspected {
                let image = self.skip_damage(ino, self.run_if_closed(ino, |tx| self.inspect(tx, ino)))?;
                self.update_inventory(ino, image.flatten().flatten());
            }
        }
        Ok(())
    }

    /// Updates the inventory for the slot of this host, if its orphan directory has changed.
    pub(super) fn refresh_own_slot(&self) -> Result<(), FsError> {
        if self.relist(self.slot)? { self.refresh_slots(&[self.slot]) } else { Ok(()) }
    }

    /// `None` if the directory is still locked, or locked again, just after a long wait for it.
    ///
    /// A host that deletes the very file whose write is waiting here holds its orphan directory until its patience ends, and then tries again
    /// with twice the patience. If the next write waited for the directory too, each write would take twice as long as the one before.
    fn read_orphan_directory(&self, slot: Slot) -> Result<Option<Inode>, FsError> {
        let read = |tx: &mut Tx<'_>| inode::get(tx, tx.sb.orphan_dir(slot));
        let note_contention = || self.retention.contended_at.lock().insert(slot, self.monotonic());
        let start = self.monotonic();
        let is_contended = self.retention.contended_at.lock().get(&slot).is_some_and(|at| start.saturating_sub(*at) < CONTENTION_MEMORY);
        if !is_contended {
            let directory = self.run(read)?;
            if self.monotonic().saturating_sub(start) >= PATIENCE / 2 {
                note_contention();
            }
            return Ok(Some(directory));
        }
        for _ in 0..CONTENDED_ATTEMPTS {
            if let RunResult::Done(directory, _) = self.run_with(&mut Needs::new(), Wait::ForLun, read)? {
                return Ok(Some(directory));
            }
            self.sleep(PAUSE);
        }
        note_contention();
        Ok(None)
    }

    /// Reads the orphan directory of a slot again if it has changed. Returns whether it has.
    fn relist(&self, slot: Slot) -> Result<bool, FsError> {
        let Some(directory) = self.read_orphan_directory(slot)? else { return Ok(false) };
        let stamp = (directory.ctime_ns, directory.entries);
        if self.retention.inventory.lock().listings.get(&slot).is_some_and(|listing| listing.stamp == stamp) {
            return Ok(false);
        }
        let generations = self.list_retained(slot)?;
        self.retention.inventory.lock().listings.insert(slot, Listing { stamp, generations });
        Ok(true)
    }

    /// Counts the blocks of clones again: they inherit those of deleted snapshots.
    pub(super) fn recount_shared_images(&self) -> Result<(), FsError> {
        let shared: Vec<Ino> =
            self.retention.inventory.lock().oldest_first().filter(|(_, image)| image.shares_blocks).map(|(ino, _)| ino).collect();
        for ino in shared {
            if let Some(Some(image)) = self.skip_damage(ino, self.run_if_closed(ino, |tx| self.inspect(tx, ino)))? {
                self.update_inventory(ino, image);
            }
        }
        Ok(())
    }

    fn update_inventory(&self, ino: Ino, image: Option<Image>) {
        let mut inventory = self.retention.inventory.lock();
        match image {
            Some(image) => inventory.insert(ino, image),
            None => drop(inventory.remove(ino)),
        }
    }

    /// The inventory entry for an inode; `None` if it is not retained.
    fn inspect(&self, tx: &mut Tx<'_>, ino: Ino) -> Step<Option<Image>> {
        let i = match inode::get(tx, ino) {
            Ok(i) if i.flags & FLAG_RETAINED != 0 => i,
            Ok(_) | Err(Stop::Error(FsError::Stale)) => return Ok(None),
            Err(stop) => return Err(stop),
        };
        let origin = deleted_origin(tx, &i)?;
        // Damaged counters must not overflow the sums.
        let volume_blocks = tx.sb.total_blocks;
        let owned = |i: &Inode| if i.has_known_inherited() { i.blocks.saturating_add_signed(-i.inherited).min(volume_blocks) } else { 0 };
        let summarize = |origin: Inode| DeletedOrigin {
            ino: i.origin,
            children: origin.children,
            blocks: owned(&origin),
            max_blocks: origin.blocks.min(volume_blocks).max(owned(&origin)),
            quota: origin.quota,
        };
        Ok(Some(Image {
            generation: i.generation,
            slot: i.orphan_slot as Slot,
            changed_ns: i.ctime_ns,
            blocks: owned(&i),
            has_xattr_block: i.xattr_block != 0,
            uncounted_blocks: if i.has_known_inherited() { 0 } else { i.blocks.min(volume_blocks) },
            quota: i.quota,
            deleted_origin: origin.map(summarize),
            shares_blocks: i.origin != 0 || i.dropped_first != 0,
            is_reaping: i.flags & FLAG_REAPING != 0,
            first_seen: self.monotonic(),
            first_age: Image::age(i.ctime_ns, self.wall_ns()),
        }))
    }

    /// Runs an operation while no host has the image open. `None` if one has.
    fn run_if_closed<T>(&self, ino: Ino, mut body: impl FnMut(&mut Tx<'_>) -> Step<T>) -> Result<Option<T>, FsError> {
        for _ in 0..OPEN_ATTEMPTS {
            if self.is_open(ino) {
                break;
            }
            if let Some(value) = run_exclusively(self, ino, &mut body)? {
                return Ok(Some(value));
            }
            self.sleep(PAUSE);
        }
        Ok(None)
    }

    /// Starts the retention period again after the last close. A VM may run on a deleted image for weeks before anybody notices.
    pub(super) fn restart_retention(&self, ino: Ino) -> Result<(), FsError> {
        let image = self.run_if_closed(ino, |tx| {
            let now = tx.now_ns;
            if orphan::get_orphan(tx, ino)?.is_some_and(|i| i.flags & FLAG_RETAINED != 0) {
                inode::update(tx, ino, |i| stamp(i, now))?;
            }
            self.inspect(tx, ino)
        })?;
        self.update_inventory(ino, image.flatten());
        Ok(())
    }

    /// Frees the expired images of a slot, and those whose freeing a crash has interrupted. Returns how many it has freed.
    pub(super) fn expire_retained(&self, slot: Slot) -> Result<u64, FsError> {
        self.refresh_slots(&[slot])?;
        let period = *self.retention.period.lock();
        let is_due = |image: &Image| image.is_reaping || period.is_some_and(|p| image.has_expired(p, self.monotonic(), self.wall_ns()));
        let due: Vec<(Ino, Image)> =
            self.retention.inventory.lock().oldest_first().filter(|(_, image)| image.slot == slot && is_due(image)).collect();
        let mut count = 0;
        for (ino, image) in due {
            if let Some(Freed::Done { path }) = self.skip_damage(ino, self.free_retained(ino, image.generation, Some(image.changed_ns)))? {
                tracing::info!(path, "a retained image has expired");
                count += 1;
            }
        }
        Ok(count)
    }

    /// Frees a retained image, unless it is open, or its change time differs from `changed_ns`.
    pub(crate) fn free_retained(&self, ino: Ino, generation: u64, changed_ns: Option<i64>) -> Result<Freed, FsError> {
        let mut origin = None;
        let mut newer = None;
        let marked = self.run_if_closed(ino, |tx| {
            let Some(i) = retained::get(tx, ino, generation)? else { return Ok(Freed::NotRetained) };
            if i.flags & FLAG_REAPING == 0 && changed_ns.is_some_and(|expected| expected != i.ctime_ns) {
                newer = self.inspect(tx, ino)?;
                return Ok(Freed::Changed);
            }
            let path = retained::read_note(tx, ino)?.map_or_else(|| format!("inode {ino}"), |note| printable(&note.path()));
            origin = deleted_origin(tx, &i)?.map(|deleted| (i.origin, deleted.children.saturating_sub(1)));
            begin_freeing(tx, ino, &i)?;
            Ok(Freed::Done { path })
        });
        self.update_inventory(ino, newer);
        let outcome = marked?.unwrap_or(Freed::InUse);
        if matches!(outcome, Freed::Done { .. }) {
            self.finish_freeing(ino)?;
            if let Some((origin, siblings)) = origin {
                self.retention.inventory.lock().set_children(origin, siblings);
                if siblings <= 1 {
                    self.begin_hand_over_wait(origin)?;
                    if reap(self, origin)? == Reaped::Freed {
                        self.note_swept(origin);
                    }
                }
            }
        }
        Ok(outcome)
    }

    /// If this does not succeed, the next sweep of the image's slot continues.
    fn finish_freeing(&self, ino: Ino) -> Result<(), FsError> {
        for _ in 0..FREE_ATTEMPTS {
            if free_marked(self, ino)? != Reaped::InUse {
                break;
            }
            self.write_back_all()?;
            self.sleep(PAUSE);
        }
        // The inventory may have picked it up again meanwhile.
        self.update_inventory(ino, None);
        Ok(())
    }

    /// Turns an error into `None` unless this host has withdrawn, so that one damaged image does not keep the space of all others.
    pub(super) fn skip_damage<T>(&self, ino: Ino, result: Result<T, FsError>) -> Result<Option<T>, FsError> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(error @ FsError::Withdrawn(_)) => Err(error),
            Err(error) => {
                self.log_background_error("cannot read or free a retained image; skipping it", Some(ino), &error);
                Ok(None)
            }
        }
    }

    /// For each segment of the allocation groups, whether retained images own all of its blocks. Reads their whole extent trees.
    ///
    /// # Errors
    /// This host has withdrawn.
    pub fn retained_segments(&self) -> Result<Vec<bool>, FsError> {
        self.refresh_retained()?;
        let sb = self.sb();
        let mut owned_blocks = vec![0_u16; (sb.total_blocks / SEGMENT_BLOCKS) as usize];
        let images: Vec<Ino> = self.retention.inventory.lock().images().keys().copied().collect();
        for ino in images {
            let mut logical = 0;
            while logical < MAX_SIZE / BLOCK_U64 {
                let page = self.run(|tx| extent::map(tx, ino, logical, MAX_SIZE / BLOCK_U64 - logical, PAGE));
                let runs = self.skip_damage(ino, page)?.unwrap_or_default();
                logical = runs.last().map_or(u64::MAX, |run| run.logical + run.len);
                for run in runs {
                    if let RunKind::Written(start) | RunKind::Unwritten(start) = run.kind {
                        count_per_segment(&mut owned_blocks, start.saturating_sub(sb.ag_start), run.len);
                    }
                }
            }
        }
        Ok(owned_blocks.into_iter().map(|blocks| u64::from(blocks) == SEGMENT_BLOCKS).collect())
    }

    /// Forgets an image that was restored.
    pub(crate) fn forget_retained(&self, ino: Ino) {
        self.update_inventory(ino, None);
    }
}

fn count_per_segment(counts: &mut [u16], start: u64, len: u64) {
    let end = start + len;
    for segment in start / SEGMENT_BLOCKS..end.div_ceil(SEGMENT_BLOCKS).min(counts.len() as u64) {
        let blocks = end.min((segment + 1) * SEGMENT_BLOCKS) - start.max(segment * SEGMENT_BLOCKS);
        counts[segment as usize] = counts[segment as usize].saturating_add(blocks as u16);
    }
}

/// The version that an image was made from, if that has no name either.
fn deleted_origin(tx: &mut Tx<'_>, i: &Inode) -> Step<Option<Inode>> {
    if i.origin == 0 {
        return Ok(None);
    }
    Ok(Some(inode::get(tx, i.origin)?).filter(|origin| origin.nlink == 0))
}

/// After this transaction, the image can no longer be opened or restored. It keeps its entry, because a new one might need a block.
fn begin_freeing(tx: &mut Tx<'_>, ino: Ino, i: &Inode) -> Step<()> {
    if i.children == 0 {
        return inode::update(tx, ino, |i| i.flags = i.flags & !FLAG_SWEEP | FLAG_REAPING);
    }
    // It was made a snapshot through an open descriptor, and other versions still need its blocks.
    retained::unlist(tx, ino, i)?;
    orphan::mark_orphan(tx, ino)
}
