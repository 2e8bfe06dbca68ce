//! Finds the retained images (`metadata::retained`), and frees those that have expired or are purged.
//!
//! An image expires in the sweep of its orphan directory. That is done by the host in the slot, which normally deleted the image by the same
//! clock, or by the first member if the slot is unused.
//!
//! Invariant: a thread that may hold the lock of a file locks a retained image only after it has found it closed on all hosts. The writer
//! of an open one may be waiting for space too, with the lock of that image.

mod inventory;
mod shortage;
mod space_coming;
pub(super) mod state;

use crate::error::{FsError, Step, Stop};
use crate::metadata::change_time::stamp;
use crate::metadata::extent::{self, RunKind};
use crate::metadata::orphan::Reaping;
use crate::metadata::transaction::Tx;
use crate::metadata::{dir, inode, orphan, retained};
use crate::volume::Volume;
use crate::volume::reaper::{Reaped, reap};
use crate::volume::reaping::run_exclusively;
use inventory::{DeletedOrigin, Image, Listing};
use luna_format::ag::SEGMENT_BLOCKS;
use luna_format::dir::is_retained_entry;
use luna_format::inode::{FLAG_REAPING, FLAG_RETAINED, FLAG_SWEEP, Inode, MAX_SIZE};
use luna_format::quota::Amount;
use luna_format::retained::printable;
use luna_format::{BLOCK_U64, BlockNo, Ino, Slot};
use state::RetentionState;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Directory entries or extents read per transaction.
const ENTRIES_PER_PAGE: usize = 256;
/// Attempts to find an image closed. Another host that inspects it has its open lock for a moment, too.
const OPEN_ATTEMPTS: u32 = 3;
/// Attempts to free a marked image while the journal is full, or while other hosts need the same locks.
const FREE_ATTEMPTS: u32 = 100;
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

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

/// The deleted images that a volume retains for `luna undelete`.
pub struct Retention<'a> {
    volume: &'a Volume,
    state: &'a RetentionState,
}

impl Volume {
    /// The retained images of this volume.
    pub fn retention(&self) -> Retention<'_> {
        Retention { volume: self, state: &self.retention }
    }
}

impl Retention<'_> {
    /// Sets how long deleted images are retained; zero turns retention off. `host` is the name of this host, for their notes.
    pub fn configure(&self, period: Duration, host: &str) {
        let mut current = self.state.period.lock();
        if current.replace(period) != Some(period) {
            self.volume.meta.lock().retaining_host = (!period.is_zero()).then(|| host.to_owned());
        }
    }

    /// How long deleted images are retained; zero if they are not.
    pub fn period(&self) -> Duration {
        self.state.period.lock().unwrap_or_default()
    }

    /// Whether the volume can have retained images. If not, they cost neither a lock nor a read.
    pub(crate) fn may_have_images(&self) -> bool {
        !self.period().is_zero() || !self.state.inventory.lock().images().is_empty()
    }

    /// The blocks of the retained images that no host has open, as of a few seconds ago.
    pub fn retained_blocks(&self) -> u64 {
        self.state.inventory.lock().blocks()
    }

    /// Like [`Self::retained_blocks`], but up to date. May wait for other hosts.
    ///
    /// # Errors
    /// This host has withdrawn.
    pub fn count_retained_blocks(&self) -> Result<u64, FsError> {
        if self.may_have_images() {
            self.refresh()?;
        }
        Ok(self.retained_blocks())
    }

    /// What these images are charged in a quota.
    pub(crate) fn retained_in_quota(&self, quota: BlockNo) -> Amount {
        self.state.inventory.lock().charged_to(quota)
    }

    /// The inode numbers and generations of the retained images that a slot lists.
    pub(crate) fn list(&self, slot: Slot) -> Result<BTreeMap<Ino, u64>, FsError> {
        let mut found = BTreeMap::new();
        let mut after = 0;
        loop {
            let page = self.volume.run(|tx| dir::list(tx, tx.sb.orphan_dir(slot), after, ENTRIES_PER_PAGE))?;
            let Some(last) = page.last() else { return Ok(found) };
            after = last.hash;
            let retained = page.iter().filter(|entry| is_retained_entry(&entry.name));
            found.extend(retained.map(|entry| (entry.target.ino, entry.target.generation)));
        }
    }

    /// Updates the inventory for all slots. A directory that has not changed costs no I/O and no message.
    pub(crate) fn refresh(&self) -> Result<(), FsError> {
        let slots: Vec<Slot> = (0..self.volume.sb().slots as Slot).collect();
        self.refresh_slots(&slots)?;
        *self.state.refreshed_at.lock() = Some(self.volume.monotonic());
        Ok(())
    }

    /// Whether the inventory of the other slots is older than this.
    fn is_inventory_older(&self, age: Duration) -> bool {
        self.state.refreshed_at.lock().is_none_or(|then| self.volume.monotonic().saturating_sub(then) >= age)
    }

    fn refresh_slots(&self, slots: &[Slot]) -> Result<(), FsError> {
        for slot in slots {
            self.skip_damage(self.volume.sb().orphan_dir(*slot), self.relist(*slot))?;
        }
        self.state.inventory.lock().remove_unlisted();
        for slot in slots {
            let uninspected = self.state.inventory.lock().uninspected(*slot);
            for ino in uninspected {
                let image = self.skip_damage(ino, self.run_if_closed(ino, |tx| self.inspect(tx, ino)))?;
                self.update_inventory(ino, image.flatten().flatten());
            }
        }
        Ok(())
    }

    /// Updates the inventory for the slot of this host, if its orphan directory has changed.
    fn refresh_own_slot(&self) -> Result<(), FsError> {
        if self.relist(self.volume.slot)? { self.refresh_slots(&[self.volume.slot]) } else { Ok(()) }
    }

    /// Reads the orphan directory of a slot again if it has changed. Returns whether it has.
    fn relist(&self, slot: Slot) -> Result<bool, FsError> {
        let directory = self.volume.run(|tx| inode::get(tx, tx.sb.orphan_dir(slot)))?;
        let stamp = (directory.ctime_ns, directory.entries);
        if self.state.inventory.lock().listings.get(&slot).is_some_and(|listing| listing.stamp == stamp) {
            return Ok(false);
        }
        let generations = self.list(slot)?;
        self.state.inventory.lock().listings.insert(slot, Listing { stamp, generations });
        Ok(true)
    }

    /// Counts the blocks of clones again: they inherit those of deleted snapshots.
    fn recount_shared_images(&self) -> Result<(), FsError> {
        let shared: Vec<Ino> =
            self.state.inventory.lock().oldest_first().filter(|(_, image)| image.shares_blocks).map(|(ino, _)| ino).collect();
        for ino in shared {
            if let Some(Some(image)) = self.skip_damage(ino, self.run_if_closed(ino, |tx| self.inspect(tx, ino)))? {
                self.update_inventory(ino, image);
            }
        }
        self.read_ancestors()
    }

    /// Reads the origins of those deleted origins that only retained images need, and so on.
    fn read_ancestors(&self) -> Result<(), FsError> {
        let mut ancestors = BTreeMap::new();
        let mut visited = BTreeSet::new();
        loop {
            let mut open_ends = self.state.inventory.lock().open_ends(&ancestors);
            open_ends.retain(|child| visited.insert(child.parent));
            if open_ends.is_empty() {
                self.state.inventory.lock().set_ancestors(ancestors);
                return Ok(());
            }
            for child in open_ends {
                let parent = self.volume.run(|tx| match inode::get(tx, child.ino) {
                    Ok(i) if i.origin == child.parent => deleted_origin(tx, &i),
                    Ok(_) | Err(Stop::Error(FsError::Stale)) => Ok(None),
                    Err(stop) => Err(stop),
                });
                ancestors.extend(self.skip_damage(child.ino, parent)?.flatten().map(|parent| (parent.ino, parent)));
            }
        }
    }

    fn update_inventory(&self, ino: Ino, image: Option<Image>) {
        let mut inventory = self.state.inventory.lock();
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
        let volume_blocks = tx.sb.total_blocks;
        Ok(Some(Image {
            generation: i.generation,
            slot: i.orphan_slot as Slot,
            changed_ns: i.ctime_ns,
            // An image that is being freed would count twice in `df`. Two blocks are enough to be chosen in a shortage.
            blocks: owned_blocks(&i, volume_blocks).min(if i.flags & FLAG_REAPING == 0 { u64::MAX } else { 2 }),
            has_xattr_block: i.xattr_block != 0,
            uncounted_blocks: if i.has_known_inherited() { 0 } else { i.blocks.min(volume_blocks) },
            quota: i.quota,
            deleted_origin: deleted_origin(tx, &i)?,
            shares_blocks: i.origin != 0 || i.dropped_first != 0,
            is_reaping: i.flags & FLAG_REAPING != 0,
            first_seen: self.volume.monotonic(),
            first_age: Image::age(i.ctime_ns, self.volume.wall_ns()),
        }))
    }

    /// Runs an operation while no host has the image open. `None` if one has.
    fn run_if_closed<T>(&self, ino: Ino, mut body: impl FnMut(&mut Tx<'_>) -> Step<T>) -> Result<Option<T>, FsError> {
        for _ in 0..OPEN_ATTEMPTS {
            if self.volume.is_open(ino) {
                break;
            }
            if let Some(value) = run_exclusively(self.volume, ino, &mut body)? {
                return Ok(Some(value));
            }
            self.volume.sleep(RETRY_INTERVAL);
        }
        Ok(None)
    }

    /// Starts the retention period again after the last close. A VM may run on a deleted image for weeks before anybody notices.
    pub(super) fn restart_period(&self, ino: Ino) -> Result<(), FsError> {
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
    pub(super) fn expire(&self, slot: Slot) -> Result<u64, FsError> {
        self.refresh_slots(&[slot])?;
        let period = *self.state.period.lock();
        let is_due = |image: &Image| {
            image.is_reaping || period.is_some_and(|p| image.has_expired(p, self.volume.monotonic(), self.volume.wall_ns()))
        };
        let due: Vec<(Ino, Image)> =
            self.state.inventory.lock().oldest_first().filter(|(_, image)| image.slot == slot && is_due(image)).collect();
        let mut count = 0;
        for (ino, image) in due.into_iter().filter(|(ino, _)| !self.volume.listener.get().is_some_and(|listener| listener.is_reaping(*ino)))
        {
            let freed = self.free_retained_by(Reaping::finish_or_queue, ino, image.generation, Some(image.changed_ns));
            if let Some(Freed::Done { path }) = self.skip_damage(ino, freed)? {
                tracing::info!(path, "a retained image has expired");
                count += 1;
            }
        }
        Ok(count)
    }

    /// Frees a retained image, unless it is open, or its change time differs from `changed_ns`.
    pub(crate) fn free_retained(&self, ino: Ino, generation: u64, changed_ns: Option<i64>) -> Result<Freed, FsError> {
        self.free_retained_by(Reaping::finish, ino, generation, changed_ns)
    }

    fn free_retained_by(&self, finish: Finish, ino: Ino, generation: u64, changed_ns: Option<i64>) -> Result<Freed, FsError> {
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
            let is_queued = self.finish_freeing(finish, ino)?;
            if let Some((origin, siblings)) = origin.filter(|_| !is_queued) {
                self.state.inventory.lock().set_children(origin, siblings);
                if siblings <= 1 {
                    self.begin_hand_over_wait(origin)?;
                    if reap(self.volume, origin)? == Reaped::Freed {
                        self.note_swept(origin);
                    }
                }
            }
        }
        Ok(outcome)
    }

    /// If this does not succeed, the next sweep of the image's slot continues. Returns whether the host's queue has taken over.
    fn finish_freeing(&self, finish: Finish, ino: Ino) -> Result<bool, FsError> {
        let mut reaped = Reaped::InUse;
        for _ in 0..FREE_ATTEMPTS {
            reaped = finish(Reaping::new(ino), self.volume)?;
            if reaped != Reaped::InUse {
                break;
            }
            self.volume.write_back_all()?;
            self.volume.sleep(RETRY_INTERVAL);
        }
        // The inventory may have picked it up again meanwhile.
        self.update_inventory(ino, None);
        Ok(reaped == Reaped::Queued)
    }

    /// Turns an error into `None` unless this host has withdrawn, so that one damaged image does not keep the space of all others.
    fn skip_damage<T>(&self, ino: Ino, result: Result<T, FsError>) -> Result<Option<T>, FsError> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(error @ FsError::Withdrawn(_)) => Err(error),
            Err(error) => {
                self.volume.log_background_error("cannot read or free a retained image; skipping it", Some(ino), &error);
                Ok(None)
            }
        }
    }

    /// For each segment of the allocation groups, whether retained images own all of its blocks. Reads their whole extent trees.
    ///
    /// # Errors
    /// This host has withdrawn.
    pub fn retained_segments(&self) -> Result<Vec<bool>, FsError> {
        self.refresh()?;
        let sb = self.volume.sb();
        let mut owned_blocks = vec![0_u16; (sb.total_blocks / SEGMENT_BLOCKS) as usize];
        let images: Vec<Ino> = self.state.inventory.lock().images().keys().copied().collect();
        for ino in images {
            let mut logical = 0;
            while logical < MAX_SIZE / BLOCK_U64 {
                let page = self.volume.run(|tx| extent::map(tx, ino, logical, MAX_SIZE / BLOCK_U64 - logical, ENTRIES_PER_PAGE));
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
    pub(crate) fn forget(&self, ino: Ino) {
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
fn deleted_origin(tx: &mut Tx<'_>, i: &Inode) -> Step<Option<DeletedOrigin>> {
    if i.origin == 0 {
        return Ok(None);
    }
    let origin = inode::get(tx, i.origin)?;
    let blocks = owned_blocks(&origin, tx.sb.total_blocks);
    Ok((origin.nlink == 0).then_some(DeletedOrigin {
        ino: i.origin,
        parent: origin.origin,
        children: origin.children,
        blocks,
        max_blocks: origin.blocks.min(tx.sb.total_blocks).max(blocks),
        quota: origin.quota,
    }))
}

/// At most `volume_blocks`, so that damaged counters cannot overflow the sums.
fn owned_blocks(i: &Inode, volume_blocks: u64) -> u64 {
    if i.has_known_inherited() { i.blocks.saturating_add_signed(-i.inherited).min(volume_blocks) } else { 0 }
}

/// Frees an image either at once, or partly in the background.
type Finish = fn(Reaping, &Volume) -> Result<Reaped, FsError>;

/// After this transaction, the image can no longer be opened or restored. It keeps its entry, because a new one might need a block.
fn begin_freeing(tx: &mut Tx<'_>, ino: Ino, i: &Inode) -> Step<()> {
    if i.children == 0 {
        return inode::update(tx, ino, |i| i.flags = i.flags & !FLAG_SWEEP | FLAG_REAPING);
    }
    // It was made a snapshot through an open descriptor, and other versions still need its blocks.
    retained::unlist(tx, ino, i)?;
    orphan::mark_orphan(tx, ino)
}
