//! Hints about free space: what this host knows about each allocation group. They save searches in groups that are
//! full.
//!
//! Sources: group headers that enter the cache, headers read without a lock (`volume::survey`), messages from other
//! hosts (`volume::news`), and failed searches.
//!
//! Invariants:
//! - A hint may promise space that does not exist. This costs one search in the group.
//! - A hint denies existing space only if another host has freed it since, or if it is not usable yet. If
//!   [`Hints::is_complete`], the first case is excluded, and ENOSPC is correct.
//! - A failed search is remembered until blocks of the group become usable on this host, or until another host changes
//!   the header.
//! - Every change of a hint updates the index, so a search never has to visit the groups that cannot help it.

use crate::metadata::group_index::{GROUPS_PER_BUCKET, GroupIndex};
use crate::metadata::reserve::{self, Scope, kept_for_meta};
use crate::metadata::scarcity::Scarcity;
use luna_format::ag::{AgHeader, SEGMENT_BLOCKS};
use luna_format::{Block, HEADER_BYTES};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Weak;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// Searches for gaps remember their position for each power of two up to a segment.
const GAP_CLASSES: usize = SEGMENT_BLOCKS.ilog2() as usize + 1;
/// The position after a search for a gap has failed.
const NO_GAP: u32 = u32::MAX;

fn gap_class(len: u64) -> usize {
    (len.next_power_of_two().ilog2() as usize).min(GAP_CLASSES - 1)
}

/// What the allocator looks for in a group.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SpaceRequest {
    /// Room for this many metadata blocks, including those that the operation must leave.
    Meta(u64),
    /// A run of this many data blocks.
    Data(u64, Scope),
    /// An empty segment outside the reserve.
    Segment,
}

/// The smallest request of each kind, in the order of [`SpaceRequest::kind`].
const KINDS: [SpaceRequest; 5] = [
    SpaceRequest::Meta(1),
    SpaceRequest::Segment,
    SpaceRequest::Data(1, Scope::Gaps),
    SpaceRequest::Data(1, Scope::Unreserved),
    SpaceRequest::Data(1, Scope::All),
];
/// The index has a column for each kind of request and each [`Selection`].
const COLUMNS: usize = 4 * KINDS.len();

impl SpaceRequest {
    fn kind(self) -> usize {
        match self {
            Self::Meta(_) => 0,
            Self::Segment => 1,
            Self::Data(_, scope) => 2 + scope as usize,
        }
    }

    /// The least that a group must offer.
    fn amount(self) -> u32 {
        match self {
            Self::Meta(blocks) | Self::Data(blocks, _) => to_u32(blocks),
            Self::Segment => 1,
        }
    }
}

/// The groups that one pass of a search considers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Selection {
    /// Those whose lock another host has taken, or the others.
    pub(crate) lost: bool,
    /// Only those whose header is in the cache.
    pub(crate) only_cached: bool,
}

impl Selection {
    fn column(self, request: SpaceRequest) -> usize {
        4 * request.kind() + 2 * usize::from(self.lost) + usize::from(self.only_cached)
    }
}

/// Free space of one group, from its header. Hosts send this struct to each other (`volume::news`), so its layout is
/// part of the protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(crate) struct Counts {
    /// Version of the header; 0: never read.
    pub(crate) version: u64,
    /// Number of the group.
    pub(crate) ag: u32,
    pub(crate) free: u32,
    /// Free blocks in metadata segments.
    pub(crate) free_meta: u32,
    /// Free blocks that data may use: not in a metadata segment, and not in the segment kept for metadata.
    pub(crate) data_room: u32,
    /// 1 if a metadata block is free, or a segment that can become a metadata segment.
    meta_room: u32,
    /// Segments that hold neither data nor metadata.
    empty_segments: u16,
    /// The size of a complete reserve. Both fields are 0 if the segments have not been counted.
    reserve_segments: u16,
}

impl Counts {
    fn of(header: &Block) -> Option<Self> {
        let h = header.view::<AgHeader>(HEADER_BYTES)?;
        let empty_segments = reserve::count_empty(header, h);
        let kept = kept_for_meta(header, h).map_or(0, |n| SEGMENT_BLOCKS.min(h.blocks.saturating_sub(n * SEGMENT_BLOCKS)));
        let meta_room = h.free_meta > 0 || (h.free > 0 && empty_segments > 0);
        Some(Self {
            version: header.header().version,
            ag: to_u32(header.header().owner),
            free: to_u32(h.free),
            free_meta: to_u32(h.free_meta),
            data_room: to_u32(h.free.saturating_sub(h.free_meta + kept)),
            meta_room: u32::from(meta_room),
            empty_segments: empty_segments as u16,
            reserve_segments: reserve::wanted_segments(h) as u16,
        })
    }

    fn knows_segments(&self) -> bool {
        self.reserve_segments != 0
    }

    /// The free blocks in segments that hold data, as far as that is known.
    fn in_gaps(&self) -> u32 {
        let empty = u32::from(self.empty_segments) * SEGMENT_BLOCKS as u32;
        if self.knows_segments() || self.meta_room == 0 { self.free.saturating_sub(self.free_meta).saturating_sub(empty) } else { 0 }
    }

    /// The free blocks that a search for metadata may find.
    fn room_for_meta(&self) -> u32 {
        match self.meta_room {
            0 => 0,
            _ if self.knows_segments() => to_u32(reserve::meta_room(self.free.into(), self.free_meta.into(), self.empty_segments.into())),
            _ => self.free,
        }
    }

    /// The free blocks that a search for data may find.
    fn room(&self, scope: Scope) -> u32 {
        let reserved = u32::from(self.empty_segments.min(self.reserve_segments)) * SEGMENT_BLOCKS as u32;
        match scope {
            Scope::Gaps => self.in_gaps(),
            Scope::Unreserved => self.free.saturating_sub(self.free_meta).saturating_sub(reserved).min(self.data_room),
            Scope::All => self.data_room,
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct GroupHint {
    header: Counts,
    /// The header could not be read. Only a search under the lock can tell what is free.
    unreadable: bool,
    /// A search for a metadata block failed although the header promised one: the free blocks are not usable yet.
    meta_search_failed: bool,
    /// Longest free run that the last search found. `MAX`: not searched.
    longest_run: u32,
    /// The same outside the reserve.
    longest_unreserved_run: u32,
    /// For each [`gap_class`], the block before which a search has found no such gap. This only affects placement.
    first_gap: [u32; GAP_CLASSES],
    /// Free blocks that are not usable yet: freed recently by this host, or being zeroed.
    pending: u32,
    /// Another host has taken the lock. Use other groups first.
    lost: bool,
    /// The header is in the cache, so this host has the lock.
    is_cached: bool,
}

impl GroupHint {
    fn is_in(&self, selection: Selection) -> bool {
        self.lost == selection.lost && (self.is_cached || !selection.only_cached)
    }

    /// Stores newer counts. If another host made the change, failed searches no longer count.
    fn update(&mut self, header: Counts, own_change: bool) {
        if header.version < self.header.version {
            // The header was read without the lock, before a newer one was written back.
            return;
        }
        if header.version == self.header.version && !header.knows_segments() && self.header.knows_segments() {
            // A report without the segments says less about the same header.
            self.unreadable = false;
            return;
        }
        if !own_change && header.version != self.header.version {
            self.clear_search_results();
        }
        if header.empty_segments < self.header.empty_segments {
            // The rest of a reserved segment that data has taken lies outside the reserve now.
            self.longest_unreserved_run = self.longest_unreserved_run.max(SEGMENT_BLOCKS as u32 - 1);
        }
        self.header = header;
        self.unreadable = false;
    }

    fn clear_search_results(&mut self) {
        self.longest_run = u32::MAX;
        self.meta_search_failed = false;
        self.longest_unreserved_run = u32::MAX;
        self.first_gap = [0; GAP_CLASSES];
    }

    /// Whether a search is worthwhile: the header promises space, and no search has failed since. `is_lun_full`: the group must already be
    /// provisioned on the LUN.
    fn may_satisfy(&self, request: SpaceRequest, is_lun_full: bool) -> bool {
        let needs_no_new_segment = match request {
            SpaceRequest::Meta(_) => self.header.free_meta > 0,
            SpaceRequest::Data(..) | SpaceRequest::Segment => true,
        };
        // Group 0 has its bitmaps from the beginning.
        let was_used = self.header.version > NEVER_USED || self.header.version == NEVER_USED && self.header.ag == 0;
        if is_lun_full && !(was_used && needs_no_new_segment) {
            return false;
        }
        self.offer(request) >= request.amount()
    }

    /// The largest amount of this kind of request that the group may satisfy.
    fn offer(&self, request: SpaceRequest) -> u32 {
        match request {
            _ if self.header.version == 0 || self.unreadable => u32::MAX,
            SpaceRequest::Meta(_) if self.meta_search_failed || self.header.free <= self.pending => 0,
            SpaceRequest::Meta(_) => self.header.room_for_meta(),
            SpaceRequest::Data(_, scope) => self.longest_possible_run(scope),
            SpaceRequest::Segment if self.header.knows_segments() => (self.header.empty_segments > self.header.reserve_segments).into(),
            SpaceRequest::Segment => self.longest_possible_run(Scope::Unreserved) / SEGMENT_BLOCKS as u32,
        }
    }

    /// What the group contributes to each column of the index.
    fn offers(&self) -> [u32; COLUMNS] {
        let mut offers = [0; COLUMNS];
        for request in KINDS {
            let offer = self.offer(request);
            for only_cached in [false, self.is_cached] {
                offers[Selection { lost: self.lost, only_cached }.column(request)] = offer;
            }
        }
        offers
    }

    fn longest_possible_run(&self, scope: Scope) -> u32 {
        let room = self.header.room(scope).min(self.header.data_room.saturating_sub(self.pending));
        room.min(match scope {
            Scope::Gaps => {
                let missing_class = self.first_gap.iter().position(|first| *first == NO_GAP);
                self.longest_run.min(missing_class.map_or(u32::MAX, |class| (1 << class) / 2))
            }
            Scope::Unreserved => self.longest_unreserved_run,
            Scope::All => self.longest_run,
        })
    }
}

fn larger_offers(one: [u32; COLUMNS], other: [u32; COLUMNS]) -> [u32; COLUMNS] {
    std::array::from_fn(|column| one[column].max(other[column]))
}

/// Version of the header of a group that no host has used. 0: unknown.
const NEVER_USED: u64 = 1;

const UNKNOWN: GroupHint = GroupHint {
    header: Counts { version: 0, ag: 0, free: 0, free_meta: 0, data_room: 0, meta_room: 0, empty_segments: 0, reserve_segments: 0 },
    unreadable: false,
    meta_search_failed: false,
    longest_run: u32::MAX,
    longest_unreserved_run: u32::MAX,
    first_gap: [0; GAP_CLASSES],
    pending: 0,
    lost: false,
    is_cached: false,
};

/// Converts a group number or a number of blocks in a group. Both are below 2^23.
fn to_u32(n: u64) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

/// The hints for all groups.
#[derive(Debug, Default)]
pub struct Hints {
    groups: Vec<GroupHint>,
    index: GroupIndex<COLUMNS>,
    /// The groups whose lock was not granted in time. Each value is alive for as long as that request is pending.
    overdue: BTreeMap<u64, Weak<()>>,
    /// The lengths that searches have not found lately: in gaps, and anywhere outside the reserve.
    pub(crate) scarce_gaps: Scarcity,
    pub(crate) scarce_runs: Scarcity,
    /// The number of hints that searches have examined.
    #[cfg(test)]
    pub(crate) examined: std::cell::Cell<usize>,
    /// The sums over all groups, which allocating writes ask for.
    free: u64,
    free_meta: u64,
    in_gaps: u64,
    /// The blocks that a growth has added, while their headers are being read. They must not count as used.
    pub(crate) unread_blocks: u64,
    /// All headers were read, and no other host has freed blocks since.
    complete: bool,
    /// How often other hosts got permission to free blocks.
    remote_frees: u64,
    /// Number of surveys started and finished. At most one is in flight.
    pub(crate) surveys_started: u64,
    pub(crate) surveys_finished: u64,
    /// Groups whose headers were written back since the last message to the other hosts.
    pub(crate) news: BTreeMap<u64, Counts>,
}

impl Hints {
    /// Hints for `groups` groups, all unknown.
    pub fn of(groups: u64) -> Self {
        let mut hints = Self::default();
        hints.grow(groups);
        hints
    }

    /// The volume has grown to `groups` groups.
    pub(crate) fn grow(&mut self, groups: u64) {
        self.groups.resize(usize::try_from(groups).unwrap_or(0).max(self.groups.len()), UNKNOWN);
        self.index = GroupIndex::new(self.groups.len());
        (0..self.groups.len().div_ceil(GROUPS_PER_BUCKET)).for_each(|bucket| self.index_bucket(bucket));
    }

    fn change(&mut self, ag: u64, change: impl FnOnce(&mut GroupHint)) {
        if let Some(hint) = self.groups.get_mut(ag as usize) {
            let before = hint.offers();
            change(hint);
            let after = hint.offers();
            let bucket = ag as usize / GROUPS_PER_BUCKET;
            let maxima = self.index.maxima(bucket);
            // The other groups of the bucket matter only if this one has had the best offer, and has lowered it.
            if (0..COLUMNS).any(|column| after[column] < before[column] && before[column] == maxima[column]) {
                self.index_bucket(bucket);
            } else {
                self.index.set(bucket, larger_offers(maxima, after));
            }
        }
    }

    fn index_bucket(&mut self, bucket: usize) {
        let hints = self.groups[bucket * GROUPS_PER_BUCKET..].iter().take(GROUPS_PER_BUCKET);
        self.index.set(bucket, hints.map(GroupHint::offers).fold([0; COLUMNS], larger_offers));
    }

    fn get(&self, ag: u64) -> GroupHint {
        usize::try_from(ag).ok().and_then(|n| self.groups.get(n)).copied().unwrap_or(UNKNOWN)
    }

    /// Whether no other host can have freed blocks that these hints do not know. Blocks that this host freed may still
    /// become usable.
    pub(crate) fn is_complete(&self) -> bool {
        self.complete
    }

    /// See [`Self::finish_survey`].
    pub(crate) fn remote_frees(&self) -> u64 {
        self.remote_frees
    }

    /// A survey has read all headers. `remote_frees` is the value of [`Self::remote_frees`] from before the first read,
    /// taken while this host held [`crate::metadata::lock_names::space`] in PR. If the value has changed since, the
    /// survey may have missed freed blocks.
    pub(crate) fn finish_survey(&mut self, remote_frees: u64) {
        self.complete = self.remote_frees == remote_frees;
        self.surveys_finished = self.surveys_started;
    }

    /// Searches groups again whose lock another host has taken.
    pub(crate) fn retry_lost(&mut self) {
        for ag in 0..self.groups.len() {
            if self.groups[ag].lost {
                self.change(ag as u64, |hint| hint.lost = false);
            }
        }
    }

    /// Another host may free blocks from now on.
    pub(crate) fn note_remote_frees(&mut self) {
        self.complete = false;
        self.remote_frees += 1;
    }

    /// The header of the group could not be read.
    pub(crate) fn mark_unreadable(&mut self, ag: u64) {
        self.change(ag, |hint| hint.unreadable = true);
    }

    /// The first selected group in `range` that may satisfy the request. `is_lun_full`: see [`GroupHint::may_satisfy`].
    pub(crate) fn next_candidate(&self, range: Range<u64>, request: SpaceRequest, selection: Selection, is_lun_full: bool) -> Option<u64> {
        let mut rest = range.start as usize..self.groups.len().min(range.end as usize);
        loop {
            let mut bucket = self.index.first_bucket(rest.clone(), |maxima| maxima[selection.column(request)] >= request.amount())?;
            rest.start = bucket.end;
            #[cfg(test)]
            self.examined.update(|count| count + bucket.len());
            if let Some(ag) = bucket.find(|ag| self.groups[*ag].is_in(selection) && self.groups[*ag].may_satisfy(request, is_lun_full)) {
                return Some(ag as u64);
            }
        }
    }

    /// Updates the hint from a group header. `own_change`: this host made the change.
    pub(crate) fn update_from_header(&mut self, header: &Block, own_change: bool) {
        if let Some(counts) = Counts::of(header) {
            self.update_counts(counts, own_change);
        }
    }

    /// Updates the hint from counts that another host sent, or from a header.
    pub(crate) fn update_counts(&mut self, counts: Counts, own_change: bool) {
        let ag = u64::from(counts.ag);
        let old = self.counts(ag);
        self.change(ag, |hint| hint.update(counts, own_change));
        let new = self.counts(ag);
        self.free = self.free + u64::from(new.free) - u64::from(old.free);
        self.free_meta = self.free_meta + u64::from(new.free_meta) - u64::from(old.free_meta);
        self.in_gaps = self.in_gaps + u64::from(new.in_gaps()) - u64::from(old.in_gaps());
    }

    /// The header was written back: the other hosts can be told.
    pub(crate) fn note_written_back(&mut self, header: &Block) {
        if let Some(counts) = Counts::of(header) {
            self.news.insert(u64::from(counts.ag), counts);
        }
    }

    /// The newest known counts of a group.
    pub(crate) fn counts(&self, ag: u64) -> Counts {
        self.get(ag).header
    }

    /// A search in the group has failed. `longest_run`: the longest data run found; `None` if the search was for
    /// metadata.
    pub(crate) fn note_failed_search(&mut self, ag: u64, longest_run: Option<(u64, Scope)>) {
        self.change(ag, |hint| match longest_run {
            Some((run, Scope::All)) => hint.longest_run = to_u32(run),
            Some((run, _)) => hint.longest_unreserved_run = to_u32(run),
            None => hint.meta_search_failed = true,
        });
    }

    /// Where the search for a gap of `len` blocks begins.
    pub(crate) fn first_gap(&self, ag: u64, len: u64) -> u64 {
        self.get(ag).first_gap[gap_class(len)].into()
    }

    /// Records the result of that search.
    pub(crate) fn note_first_gap(&mut self, ag: u64, len: u64, found: Option<u64>) {
        self.change(ag, |hint| hint.first_gap[gap_class(len)] = found.map_or(NO_GAP, to_u32));
    }

    /// Data has taken a part of the empty segment at block `at`, so the rest is a gap.
    pub(crate) fn note_new_gap(&mut self, ag: u64, at: u64) {
        self.change(ag, |hint| hint.first_gap = hint.first_gap.map(|first| first.min(to_u32(at))));
    }

    /// The free blocks of all groups that lie in segments with data.
    pub(crate) fn total_in_gaps(&self) -> u64 {
        self.in_gaps
    }

    /// Another host has taken the lock of the group.
    pub(crate) fn note_lock_lost(&mut self, ag: u64) {
        self.change(ag, |hint| hint.lost = true);
    }

    /// The header of the group has entered or left the cache.
    pub(crate) fn note_cached(&mut self, ag: u64, is_cached: bool) {
        if self.get(ag).is_cached != is_cached {
            self.change(ag, |hint| hint.is_cached = is_cached);
        }
    }

    /// The lock of the group was not granted in time, so its holder or its master may be silent.
    pub(crate) fn note_overdue(&mut self, ag: u64, request: Weak<()>) {
        self.overdue.retain(|_, request| request.strong_count() > 0);
        self.overdue.insert(ag, request);
    }

    pub(crate) fn overdue_groups(&self) -> impl Iterator<Item = u64> {
        self.overdue.keys().copied().filter(|ag| self.is_overdue(*ag))
    }

    pub(crate) fn is_overdue(&self, ag: u64) -> bool {
        self.overdue.get(&ag).is_some_and(|request| request.strong_count() > 0)
    }

    pub(crate) fn is_lock_lost(&self, ag: u64) -> bool {
        self.get(ag).lost
    }

    /// Free blocks of the group are not usable for now.
    pub(crate) fn add_pending(&mut self, ag: u64, blocks: u64) {
        self.change(ag, |hint| hint.pending = hint.pending.saturating_add(to_u32(blocks)));
    }

    /// Blocks of the group become usable. Earlier failed searches no longer count.
    pub(crate) fn remove_pending(&mut self, ag: u64, blocks: u64) {
        self.change(ag, |hint| {
            hint.pending = hint.pending.saturating_sub(to_u32(blocks));
            hint.clear_search_results();
        });
    }

    /// Free blocks of all groups, and how many of them are in metadata segments.
    pub(crate) fn totals(&self) -> (u64, u64) {
        (self.free, self.free_meta)
    }

    pub(crate) fn may_satisfy(&self, ag: u64, request: SpaceRequest, is_lun_full: bool) -> bool {
        self.get(ag).may_satisfy(request, is_lun_full)
    }

    /// Number of free blocks in the group; `None` if its header was never read.
    pub(crate) fn free(&self, ag: u64) -> Option<u64> {
        let h = self.get(ag).header;
        (h.version != 0).then_some(u64::from(h.free))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn random_counts(ag: u64, version: u64, rng: &mut fastrand::Rng) -> Counts {
        let free = if rng.u8(..10) == 0 { rng.u32(..900) } else { 0 };
        let empty_segments = rng.u16(..=(free / 256) as u16);
        Counts { version, ag: to_u32(ag), free, free_meta: 0, data_room: free, meta_room: free % 2, empty_segments, reserve_segments: 1 }
    }

    #[test]
    fn the_index_finds_what_a_scan_finds_and_examines_at_most_two_buckets() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut hints = Hints::of(0);
        for (groups, version) in [1, 16, 17, 64, 300].into_iter().flat_map(|groups| [groups; 3000]).zip(1..) {
            if hints.groups.len() as u64 != groups {
                hints.grow(groups);
            }
            let ag = rng.u64(..groups);
            let len = rng.u64(1..=256);
            match rng.u8(..16) {
                0 => hints.note_lock_lost(ag),
                1 => hints.note_cached(ag, rng.bool()),
                2 => hints.note_first_gap(ag, len, None),
                3 => hints.note_new_gap(ag, 0),
                4 => hints.note_failed_search(ag, Some((len, Scope::Unreserved))),
                5 => hints.add_pending(ag, len),
                6 => hints.remove_pending(ag, 2 * len),
                7 if len < 9 => hints.retry_lost(),
                _ => hints.update_counts(random_counts(ag, version, &mut rng), rng.bool()),
            }
            let request = match KINDS[rng.usize(..KINDS.len())] {
                SpaceRequest::Data(_, scope) => SpaceRequest::Data(len, scope),
                SpaceRequest::Meta(_) => SpaceRequest::Meta(len),
                SpaceRequest::Segment => SpaceRequest::Segment,
            };
            let selection = Selection { lost: rng.bool(), only_cached: rng.bool() };
            let range = rng.u64(..=ag)..rng.u64(ag..=groups);
            let expected = range.clone().find(|ag| hints.get(*ag).is_in(selection) && hints.may_satisfy(*ag, request, false));
            assert_eq!(hints.next_candidate(range, request, selection, false), expected);
            assert!(hints.examined.take() <= 2 * GROUPS_PER_BUCKET);
        }
    }
}
