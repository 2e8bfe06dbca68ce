//! Recovers a crash state with the production code, reads everything, checks the volume, and compares with the model.
//!
//! Results are cached. States with equal bytes are recovered once. States that are equal after replay are read once, also if another
//! workload with the same start produced them; the rings of clean journals are ignored, because no code reads them. The comparison with
//! the operations that must have survived is done for each state.
//!
//! Invariant: a state is skipped only if its bytes are equal to those of a checked state.

use super::base::Base;
use super::content::{VolumeContent, read_volume};
use super::guest::GuestCounts;
use super::hosts::{Hosts, VOLUME, replay};
use super::image::{Image, ImageDisk};
use super::model::{Known, Story};
use super::states::{self, Cut, Effort};
use super::tape::{Lun, TapeDisk};
use crate::Broken;
use crate::files::end::{fsck, is_harmless_at_rest};
use crate::files::mutant;
use fastrand::Rng;
use luna_format::ag::{self, SEGMENT_BLOCKS, SegmentType};
use luna_format::superblock::Superblock;
use luna_format::{BlockNo, Slot};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

/// What a run has tried.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Number of workloads.
    pub workloads: u64,
    /// Workloads that were skipped because the volume had no space for them.
    pub no_space: u64,
    /// Writes, discards and flushes in the tapes.
    pub events: u64,
    /// Crashes of one host while the other one continued.
    pub deaths: u64,
    /// Crash states by [`Cut`]: prefix, subset, torn, in flight.
    pub states: [u64; 4],
    /// States whose bytes were new.
    pub distinct: u64,
    /// States that were different after replay.
    pub recovered: u64,
    /// Replays that were interrupted and repeated.
    pub replays_cut: u64,
    /// Requests of guests in the workloads, without those of repetitions.
    pub guests: GuestCounts,
}

impl Counts {
    /// Adds the counts of `b`.
    pub fn add(&mut self, b: &Self) {
        self.workloads += b.workloads;
        self.no_space += b.no_space;
        self.events += b.events;
        self.deaths += b.deaths;
        self.states.iter_mut().zip(b.states).for_each(|(a, b)| *a += b);
        self.distinct += b.distinct;
        self.recovered += b.recovered;
        self.replays_cut += b.replays_cut;
        self.guests.add(&b.guests);
    }
}

type Outcome = Rc<Result<VolumeContent, String>>;

/// Results that are kept for the next workload. This limits the memory to some hundred megabytes.
const MAX_OUTCOMES: usize = 4096;

/// Judges the crash states of one exploration, with its caches.
pub(super) struct Judge<'a> {
    base: &'a Base,
    broken: Option<Broken>,
    pub(super) counts: Counts,
    /// By hash of the state: the hash after replay.
    states: BTreeMap<u64, Result<u64, String>>,
    outcomes: BTreeMap<u64, Outcome>,
    judged: BTreeSet<(u64, usize)>,
    /// By hash of the metadata: the result of the check.
    checked: BTreeMap<u64, Result<(), String>>,
}

impl<'a> Judge<'a> {
    pub(super) fn new(base: &'a Base, broken: Option<Broken>) -> Self {
        let (states, outcomes, judged, checked) = (BTreeMap::new(), BTreeMap::new(), BTreeSet::new(), BTreeMap::new());
        Self { base, broken, counts: Counts::default(), states, outcomes, judged, checked }
    }

    /// The set of operations that must survive has changed: compare every state again. Other results stay valid.
    pub(super) fn next_story(&mut self) {
        self.judged.clear();
    }

    /// Starts the next workload. Results for equal bytes stay valid. Returns the counts of the last workload.
    pub(super) fn next_workload(&mut self) -> Counts {
        self.next_story();
        if self.outcomes.len() > MAX_OUTCOMES {
            self.clear_caches();
        }
        std::mem::take(&mut self.counts)
    }

    /// Clears all caches.
    pub(super) fn clear_caches(&mut self) {
        self.states.clear();
        self.outcomes.clear();
        self.checked.clear();
        self.next_story();
    }

    /// Judges a crash state. `known` (with number `mark`) says which operations must have survived.
    pub(super) fn judge_state(&mut self, image: Image, cut: Cut, story: &Story, known: &Known, mark: usize) -> Result<(), String> {
        self.counts.states[cut as usize] += 1;
        let hash = image.hash();
        if !self.states.contains_key(&hash) {
            self.counts.distinct += 1;
            let after = self.recover(image, hash);
            self.states.insert(hash, after);
        }
        let after = match &self.states[&hash] {
            Ok(after) => *after,
            Err(e) => return Err(e.clone()),
        };
        if !self.judged.insert((after, mark)) {
            return Ok(());
        }
        let outcome = Rc::clone(&self.outcomes[&after]);
        outcome.as_ref().as_ref().map_err(Clone::clone).and_then(|seen| story.judge(seen, known))
    }

    fn is_journal_ring(&self, b: BlockNo) -> bool {
        let sb = &self.base.sb;
        let all = sb.journal_start..sb.journal_start + u64::from(sb.slots) * sb.journal_blocks;
        all.contains(&b) && !(b - sb.journal_start).is_multiple_of(sb.journal_blocks)
    }

    /// Slots in the order of their replay. Any order must work, so the hash selects one.
    fn replay_order(&self, hash: u64) -> Vec<Slot> {
        let mut all: Vec<Slot> = (0..self.base.sb.slots as Slot).collect();
        if hash & 1 == 1 {
            all.reverse();
        }
        all
    }

    fn replayed(&self, image: Image, hash: u64) -> Result<Image, String> {
        let disk = ImageDisk::new(image);
        for slot in self.replay_order(hash) {
            let recovery_disk = mutant::replay_disk(Arc::clone(&disk) as _, self.base.sb.journal_region(slot), self.broken);
            replay(&*recovery_disk, &self.base.sb, std::iter::once(slot))?;
        }
        let image = disk.0.lock().clone();
        Ok(image)
    }

    fn recover(&mut self, image: Image, hash: u64) -> Result<u64, String> {
        let cut = hash.is_multiple_of(97).then(|| image.clone());
        let after = self.replayed(image, hash)?;
        let key = after.hash_without(|b| self.is_journal_ring(b));
        if let Some(image) = cut {
            self.cut_replay(image, hash, key)?;
        }
        if !self.outcomes.contains_key(&key) {
            self.counts.recovered += 1;
            let outcome = self.inspect(after);
            self.outcomes.insert(key, Rc::new(outcome));
        }
        Ok(key)
    }

    /// Interrupts a replay at every possible point. The next replay must produce the same content.
    fn cut_replay(&mut self, image: Image, hash: u64, key: u64) -> Result<(), String> {
        if self.broken.is_some() {
            return Ok(());
        }
        let lun = Arc::new(Mutex::new(Lun { now: image.clone(), tape: Vec::new() }));
        let recovery_disk = TapeDisk::new(Arc::clone(&lun), 0..0, VOLUME, None);
        replay(&*recovery_disk, &self.base.sb, self.replay_order(hash).into_iter())?;
        let (tape, mut rng) = (lun.lock().tape.clone(), Rng::with_seed(hash));
        let mut seen = BTreeSet::new();
        states::for_each_state(&image, &tape, 0, Effort::ASIDE, &mut rng, &mut |state, _, _| {
            if seen.insert(state.hash()) {
                self.counts.replays_cut += 1;
                let again = self.replayed(state, hash)?;
                if again.hash_without(|b| self.is_journal_ring(b)) != key {
                    return Err("a replay that was interrupted and repeated gave another content".into());
                }
            }
            Ok(())
        })
    }

    /// Mounts the volume, frees orphans, reads everything, unmounts, and runs the check.
    fn inspect(&mut self, image: Image) -> Result<VolumeContent, String> {
        let hosts = Hosts::mount(image, self.base.sb, 1, None)?;
        hosts.free_orphans(0, 0..self.base.sb.slots as Slot)?;
        let seen = match hosts.run_on(0, read_volume)? {
            Some(Ok(seen)) => seen,
            Some(Err(e)) => return Err(format!("reading after recovery: {e}")),
            None => return Err("the recovering host crashed".into()),
        };
        hosts.unmount(0)?;
        self.fsck(hosts.image())?;
        Ok(seen)
    }

    /// Runs the production check. It reads only metadata, so images that differ in data blocks share the result.
    fn fsck(&mut self, image: Image) -> Result<(), String> {
        let other = other_segments(&image, &self.base.sb);
        let key = image.hash_without(|b| self.is_journal_ring(b) || other.iter().any(|r| r.contains(&b)));
        match self.checked.get(&key) {
            Some(found) => found.clone(),
            None => {
                let found = fsck(&*ImageDisk::new(image), &is_harmless_at_rest);
                self.checked.insert(key, found.clone());
                found
            }
        }
    }

    /// Judges a host that has recovered the other one: it reads everything, unmounts, and the check must find nothing.
    pub(super) fn check_survivor(&mut self, hosts: &Arc<Hosts>, me: usize, story: &Story, known: &Known) -> Result<(), String> {
        hosts.run_until_idle()?;
        hosts.free_orphans(me, 0..self.base.sb.slots as Slot)?;
        let seen = match hosts.run_on(me, read_volume)? {
            Some(Ok(seen)) => seen,
            Some(Err(e)) => return Err(format!("reading after the recovery of a host: {e}")),
            None => return Err("the surviving host crashed".into()),
        };
        story.judge(&seen, known)?;
        hosts.unmount(me)?;
        self.fsck(hosts.image())
    }
}

/// Segments without metadata, according to the group headers.
fn other_segments(image: &Image, sb: &Superblock) -> Vec<Range<BlockNo>> {
    let mut all = Vec::new();
    for n in 0..sb.ag_count {
        let (start, blocks) = sb.ag_region(n);
        let header = image.cell(start).bytes;
        for s in 0..blocks / SEGMENT_BLOCKS {
            if ag::segment(&header.0, s) != SegmentType::Meta {
                all.push(start + s * SEGMENT_BLOCKS..start + (s + 1) * SEGMENT_BLOCKS);
            }
        }
    }
    all
}
