//! What this host knows about the retained images of all slots: their age and their space.
//!
//! Invariant: the inventory is a cache. An image is freed only after its inode was compared with its entry, under the lock of the inode.

use luna_format::quota::Amount;
use luna_format::{BlockNo, Ino, Slot};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A host trusts the wall clock only for images that it has watched for this long. By then, NTP has corrected a clock that was wrong at boot.
const MIN_WATCHED: Duration = Duration::from_mins(10);

/// The version that an image was made from, if that has no name either. It owns the blocks that its children share.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeletedOrigin {
    pub(super) ino: Ino,
    /// Its own origin, or 0.
    pub(super) parent: Ino,
    pub(super) children: u32,
    pub(super) blocks: u64,
    /// Includes those that it has inherited, because its own origin may be deleted too.
    pub(super) max_blocks: u64,
    pub(super) quota: BlockNo,
}

/// A deleted origin, and how many of its children are retained.
#[derive(Clone, Copy, Debug)]
struct OriginUse {
    origin: DeletedOrigin,
    retained_children: u32,
}

impl OriginUse {
    fn gain(&self) -> Option<Gain> {
        match self.origin.children.saturating_sub(self.retained_children) {
            0 => Some(Gain::Certain),
            1 => Some(Gain::Possible),
            _ => None,
        }
    }

    /// What only retained images still need of it.
    fn pinned(&self) -> Amount {
        if self.retained_children >= self.origin.children {
            Amount { blocks: self.origin.blocks as i64, files: 1 }
        } else {
            Amount::default()
        }
    }
}

/// A retained image that no host had open when it was inspected.
#[derive(Clone, Copy, Debug)]
pub(super) struct Image {
    pub(super) generation: u64,
    pub(super) slot: Slot,
    /// Its change time, at which the retention period starts: the deletion, or a later write or close.
    pub(super) changed_ns: i64,
    /// The blocks that it owns.
    pub(super) blocks: u64,
    /// Whether one of them holds its extended attributes, which is usually just the note of its deletion.
    pub(super) has_xattr_block: bool,
    /// The blocks that it may own, if an earlier release has not counted them.
    pub(super) uncounted_blocks: u64,
    pub(super) quota: BlockNo,
    pub(super) deleted_origin: Option<DeletedOrigin>,
    /// It has an origin or a deadlist, so the number of its blocks can still change.
    pub(super) shares_blocks: bool,
    /// Freeing has begun.
    pub(super) is_reaping: bool,
    /// When this host first saw this change time, on the monotonic clock.
    pub(super) first_seen: Duration,
    /// Its age at that moment, by the wall clock.
    pub(super) first_age: Duration,
}

impl Image {
    /// The time since `changed_ns`; zero if that is in the future.
    pub(super) fn age(changed_ns: i64, wall_ns: i64) -> Duration {
        Duration::from_nanos(u64::try_from(wall_ns.saturating_sub(changed_ns)).unwrap_or(0))
    }

    /// Whether the retention period is over. A step of the wall clock cannot shorten it, and a change time in the future cannot extend it
    /// forever.
    pub(super) fn has_expired(&self, period: Duration, monotonic: Duration, wall_ns: i64) -> bool {
        let watched = monotonic.saturating_sub(self.first_seen);
        let age = (self.first_age + watched).min(Self::age(self.changed_ns, wall_ns));
        watched >= period || watched >= MIN_WATCHED && age >= period
    }
}

/// What an operation needs from the retained images.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    /// The quota that is short; `None` for the volume.
    pub(super) quota: Option<BlockNo>,
    /// No image is freed unless all of them together provide this much. Files stand for inodes, or for blocks of metadata.
    pub(super) missing: Amount,
    /// Images may be freed for a gain that is only possible. That is right for the write of a guest, which would otherwise fail.
    pub(super) accepts_risk: bool,
}

impl Demand {
    fn covers(&self, quota: BlockNo) -> bool {
        self.quota.is_none_or(|short| short == quota)
    }
}

/// What freeing an image gains, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Gain {
    /// Blocks that only retained images need.
    Certain,
    /// It shares a deleted origin with one live image, which can then free whatever it has overwritten.
    Possible,
    InodeOnly,
}

/// Changes whenever an orphan directory does: its change time and its number of entries.
pub(super) type ListingStamp = (i64, u64);

/// The retained images in one orphan directory, including the open ones.
#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) stamp: ListingStamp,
    /// The generation of each inode.
    pub(super) generations: BTreeMap<Ino, u64>,
}

/// The images, with indexes and sums that are updated on each change.
#[derive(Debug, Default)]
pub(super) struct Inventory {
    pub(super) listings: BTreeMap<Slot, Listing>,
    images: BTreeMap<Ino, Image>,
    by_age: BTreeSet<(i64, Ino)>,
    by_quota: BTreeMap<BlockNo, Amount>,
    origins: BTreeMap<Ino, OriginUse>,
    /// Deleted origins that are known only as the origins of other ones.
    ancestors: BTreeMap<Ino, DeletedOrigin>,
    total: Amount,
}

/// The result of following deleted origins upward, as far as only retained images need them.
#[derive(Default)]
struct Ancestry {
    /// Those among them that have another deleted origin as a child. The sums of the inventory do not include them.
    pinned: Vec<DeletedOrigin>,
    /// Those whose origin is unknown, or still has a name.
    open_ends: Vec<DeletedOrigin>,
}

impl Inventory {
    pub(super) fn images(&self) -> &BTreeMap<Ino, Image> {
        &self.images
    }

    pub(super) fn oldest_first(&self) -> impl Iterator<Item = (Ino, Image)> {
        self.by_age.iter().map(|(_, ino)| (*ino, self.images[ino]))
    }

    /// The blocks that the images own, and those of deleted origins that only they need, including the inodes.
    pub(super) fn blocks(&self) -> u64 {
        let total = self.total + self.pinned_ancestors(|_| true);
        (total.blocks + total.files) as u64
    }

    /// Clones that were made at different times have a chain of origins, and the first one owns most of the blocks.
    fn ancestry(&self, ancestors: &BTreeMap<Ino, DeletedOrigin>) -> Ancestry {
        let mut found = Ancestry::default();
        let mut pinned_children = BTreeMap::<Ino, u32>::new();
        let mut pending: Vec<_> = self.origins.values().filter(|used| used.gain() == Some(Gain::Certain)).map(|used| used.origin).collect();
        while let Some(child) = pending.pop() {
            let used = self.origins.get(&child.parent);
            let Some(parent) = used.map(|used| used.origin).or(ancestors.get(&child.parent).copied()) else {
                found.open_ends.extend((child.parent != 0).then_some(child));
                continue;
            };
            let count = pinned_children.entry(parent.ino).or_insert(used.map_or(0, |used| used.retained_children));
            *count += 1;
            // A quota that is short frees only its own images and their origins.
            if *count == parent.children && parent.quota == child.quota {
                found.pinned.push(parent);
                pending.push(parent);
            }
        }
        found
    }

    fn pinned_ancestors(&self, counts: impl Fn(&DeletedOrigin) -> bool) -> Amount {
        let pinned = self.ancestry(&self.ancestors).pinned.into_iter().filter(counts);
        pinned.fold(Amount::default(), |sum, origin| sum + Amount { blocks: origin.blocks as i64, files: 1 })
    }

    /// The deleted origins whose own origin must still be read to complete `ancestors`.
    pub(super) fn open_ends(&self, ancestors: &BTreeMap<Ino, DeletedOrigin>) -> Vec<DeletedOrigin> {
        self.ancestry(ancestors).open_ends
    }

    pub(super) fn set_ancestors(&mut self, ancestors: BTreeMap<Ino, DeletedOrigin>) {
        self.ancestors = ancestors;
    }

    /// Whether freeing all images except the `unavailable` ones would meet the demand.
    pub(super) fn can_meet(&self, demand: Demand, unavailable: &BTreeSet<Ino>) -> bool {
        let mut sum = self.pinned_ancestors(|origin| demand.covers(origin.quota));
        for (_, image) in self.images.iter().filter(|(ino, image)| demand.covers(image.quota) && !unavailable.contains(ino)) {
            // A quota counts a block of metadata like any other, but on the volume it cannot hold data.
            let certain = image.blocks.saturating_sub(u64::from(image.has_xattr_block && demand.quota.is_none()));
            let possible = if demand.accepts_risk { image.uncounted_blocks } else { 0 };
            sum += Amount { blocks: (certain + possible) as i64, files: 1 };
        }
        for used in self.origins.values().filter(|used| demand.covers(used.origin.quota)) {
            let may_help = demand.accepts_risk && used.gain().is_some();
            sum += if may_help { Amount { blocks: used.origin.max_blocks as i64, files: 1 } } else { used.pinned() };
        }
        sum.blocks >= demand.missing.blocks && sum.files >= demand.missing.files
    }

    /// The image to free next: the oldest one of those with the best kind of gain. `None` if the demand cannot be met.
    pub(super) fn choose(&self, demand: Demand, unavailable: &BTreeSet<Ino>) -> Option<(Ino, Image)> {
        if !self.can_meet(demand, unavailable) {
            return None;
        }
        let available = self.oldest_first().filter(|(ino, _)| !unavailable.contains(ino));
        let useful = available.filter_map(|(ino, image)| Some((self.gain_from(&image, demand)?, ino, image)));
        useful.min_by_key(|(gain, ..)| *gain).map(|(_, ino, image)| (ino, image))
    }

    fn gain_from(&self, image: &Image, demand: Demand) -> Option<Gain> {
        let lacks_only_files = demand.quota.is_some() && demand.missing.blocks == 0;
        let own = if !demand.covers(image.quota) {
            None
        } else if lacks_only_files || image.blocks > u64::from(image.has_xattr_block) {
            Some(Gain::Certain)
        } else if image.uncounted_blocks > 0 && demand.accepts_risk {
            Some(Gain::Possible)
        } else {
            (demand.missing.files > 0 || demand.quota.is_some() && image.has_xattr_block).then_some(Gain::InodeOnly)
        };
        let origin = image.deleted_origin.filter(|origin| demand.covers(origin.quota));
        let shared = origin.and_then(|origin| self.origins.get(&origin.ino)?.gain());
        own.into_iter().chain(shared.filter(|gain| *gain == Gain::Certain || demand.accepts_risk)).min()
    }

    /// Updates the siblings of an image that was freed.
    pub(super) fn set_children(&mut self, origin: Ino, children: u32) {
        let Some(used) = self.origins.get_mut(&origin) else { return };
        let before = used.pinned();
        used.origin.children = children;
        let used = *used;
        self.charge(used.origin.quota, used.pinned() - before);
        for copy in self.images.values_mut().filter_map(|image| image.deleted_origin.as_mut()).filter(|copy| copy.ino == origin) {
            copy.children = children;
        }
    }

    /// What the images are charged in a quota.
    pub(super) fn charged_to(&self, quota: BlockNo) -> Amount {
        self.by_quota.get(&quota).copied().unwrap_or_default() + self.pinned_ancestors(|origin| origin.quota == quota)
    }

    /// Adds or updates an image. An unchanged one keeps the time for which it has been watched.
    pub(super) fn insert(&mut self, ino: Ino, mut image: Image) {
        if let Some(old) = self.remove(ino).filter(|old| old.generation == image.generation && old.changed_ns == image.changed_ns) {
            image.first_seen = old.first_seen;
            image.first_age = old.first_age;
        }
        self.by_age.insert((image.changed_ns, ino));
        self.charge(image.quota, Amount { blocks: image.blocks as i64, files: 1 });
        self.count_child(&image, 1);
        self.images.insert(ino, image);
    }

    pub(super) fn remove(&mut self, ino: Ino) -> Option<Image> {
        let image = self.images.remove(&ino)?;
        self.by_age.remove(&(image.changed_ns, ino));
        self.charge(image.quota, Amount { blocks: -(image.blocks as i64), files: -1 });
        self.count_child(&image, -1);
        Some(image)
    }

    fn charge(&mut self, quota: BlockNo, change: Amount) {
        self.total += change;
        let sum = self.by_quota.get(&quota).copied().unwrap_or_default() + change;
        if sum == Amount::default() {
            self.by_quota.remove(&quota);
        } else {
            self.by_quota.insert(quota, sum);
        }
    }

    /// Changes the number of retained children of an image's deleted origin.
    fn count_child(&mut self, image: &Image, change: i32) {
        let Some(origin) = image.deleted_origin else { return };
        let before = self.origins.remove(&origin.ino);
        if let Some(before) = before {
            self.charge(before.origin.quota, Amount::default() - before.pinned());
        }
        let retained_children = before.map_or(0, |before| before.retained_children).saturating_add_signed(change);
        if retained_children > 0 {
            let after = OriginUse { origin, retained_children };
            self.charge(origin.quota, after.pinned());
            self.origins.insert(origin.ino, after);
        }
    }

    /// Removes the images that their slot no longer lists.
    pub(super) fn remove_unlisted(&mut self) {
        let listed_generation = |ino: &Ino, image: &Image| self.listings.get(&image.slot)?.generations.get(ino).copied();
        let unlisted = self.images.iter().filter(|(ino, image)| listed_generation(ino, image) != Some(image.generation));
        let unlisted: Vec<Ino> = unlisted.map(|(ino, _)| *ino).collect();
        for ino in unlisted {
            self.remove(ino);
        }
    }

    /// The images that a slot lists, but that are new or were open when they were last inspected.
    pub(super) fn uninspected(&self, slot: Slot) -> Vec<Ino> {
        let listed = self.listings.get(&slot).into_iter().flat_map(|listing| listing.generations.keys());
        listed.filter(|ino| !self.images.contains_key(ino)).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_hours(1);
    const DAY: Duration = Duration::from_hours(24);
    const DELETED_NS: i64 = 1_800_000_000_000_000_000;

    /// Whether an image that is kept for a day has expired. The wall clock showed `first_hours` after its deletion when this host first saw
    /// it, and shows `hours` now.
    fn has_expired(first_hours: i64, watched: Duration, hours: i64) -> bool {
        let wall_ns = |hours: i64| DELETED_NS + hours * 3_600_000_000_000;
        let image = Image {
            generation: 1,
            slot: 0,
            changed_ns: DELETED_NS,
            blocks: 1,
            has_xattr_block: false,
            uncounted_blocks: 0,
            quota: 0,
            deleted_origin: None,
            shares_blocks: false,
            is_reaping: false,
            first_seen: HOUR,
            first_age: Image::age(DELETED_NS, wall_ns(first_hours)),
        };
        image.has_expired(DAY, HOUR + watched, wall_ns(hours))
    }

    #[test]
    fn time_while_no_host_was_mounted_counts() {
        assert!(!has_expired(20, HOUR * 3, 23));
        assert!(has_expired(20, HOUR * 4, 24));
        assert!(has_expired(100, MIN_WATCHED, 100));
    }

    #[test]
    fn a_wrong_clock_neither_shortens_the_period_nor_makes_it_endless() {
        assert!(!has_expired(0, HOUR, 9000), "the clock has jumped ahead");
        assert!(!has_expired(9000, Duration::from_mins(1), 9000), "the host has just booted with a wrong clock");
        assert!(!has_expired(9000, HOUR, 2), "that clock was corrected");
        assert!(!has_expired(-9000, HOUR * 23, -9000));
        assert!(has_expired(-9000, DAY, -9000), "the deletion seems to be in the future");
    }
}
