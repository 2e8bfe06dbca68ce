//! Measures the share of an aged image's I/O that the kernel serves. The image, the guest and the kernel are a seeded model; the selection,
//! the heat and the pacing are the production code.
//!
//! The guest sends nine of ten 4 KiB I/Os to every tenth MiB of the image. It has overwritten 1% of the image per day for a year, with a
//! snapshot each day. A model that is smaller than 100 GiB has proportionally fewer segments and IOPS.

use crate::disks::heat::Traffic;
use crate::disks::pace::{Outcome, Pacer, Sample, Step};
use crate::disks::placement::tests::one_lun;
use crate::disks::selection::{MAX_SEGMENTS, Selector};
use luna_format::BLOCK_U64;
use luna_fs::file::{RegionCounts, Served};
use luna_fs::metadata::extent::{Run, RunKind};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

const FULL_SIZE_WINDOWS: usize = 102_400;
const WINDOW_BLOCKS: usize = 256;
/// The most extents that a window of a mildly fragmented image has.
const MAX_WINDOW_EXTENTS: usize = 16;
/// What a window outside the hot tenth receives in a year.
const COLD_WRITES_PER_YEAR: usize = 93;
const HOT_WRITES_PER_YEAR: usize = 91 * COLD_WRITES_PER_YEAR;
const YEAR_HOURS: usize = 365 * 24;
const FULL_SIZE_IOPS: usize = 1000;
const MIN_IOPS: usize = 12;
const FULL_SIZE_WRITES_PER_DAY: usize = FULL_SIZE_WINDOWS * WINDOW_BLOCKS / 100;
const HOUR_SECONDS: u64 = 3600;
/// How long it takes to build a mapping.
const REMAP_SECONDS: u64 = 2;
/// The size of the models that run in every test run, as a divisor.
const SMALL: usize = 80;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Age {
    /// With automatic defragmentation and a week of snapshots: the blocks that were written in that week are displaced.
    WeekDisplaced,
    /// The same if each snapshot is deleted after its backup, which takes an hour.
    HourDisplaced,
    /// Every window has up to [`MAX_WINDOW_EXTENTS`] extents, as after larger writes.
    Mild,
    NoAutodefrag,
    /// The worst that `luna defrag` may leave: two extents in every window.
    Defragmented,
}

/// One MiB of the image.
#[derive(Clone, Default)]
struct Window {
    /// The blocks, other than the first, at which an extent starts. In ascending order.
    cuts: Vec<u8>,
    /// The blocks that were written since the last snapshot.
    owned: Vec<u8>,
}

impl Window {
    fn aged(age: Age, is_hot: bool, rng: &mut fastrand::Rng) -> Self {
        let mut window = Self::default();
        match age {
            Age::WeekDisplaced | Age::HourDisplaced => {
                let hours = if age == Age::WeekDisplaced { 7 * 24 } else { 1 };
                let per_year = if is_hot { HOT_WRITES_PER_YEAR } else { COLD_WRITES_PER_YEAR };
                let writes = (per_year * hours + rng.usize(..YEAR_HOURS)) / YEAR_HOURS;
                (0..writes).for_each(|_| window.cut_out(rng.u8(..)));
            }
            Age::NoAutodefrag if is_hot => window.cuts = (1..=u8::MAX).collect(),
            Age::Defragmented => window.cuts = vec![rng.u8(1..)],
            _ => {
                for _ in 0..rng.usize(COLD_WRITES_PER_YEAR - 16..COLD_WRITES_PER_YEAR + 16) {
                    window.cut_out(rng.u8(..));
                    if age != Age::NoAutodefrag && window.is_fragmented() {
                        window.cuts.clear();
                    }
                }
            }
        }
        window
    }

    fn cut_out(&mut self, block: u8) {
        for cut in [block, block.wrapping_add(1)] {
            if let (Err(position), 1..) = (self.cuts.binary_search(&cut), cut) {
                self.cuts.insert(position, cut);
            }
        }
    }

    fn is_fragmented(&self) -> bool {
        self.cuts.len() >= MAX_WINDOW_EXTENTS
    }

    fn owns(&self, block: u8) -> bool {
        self.owned.contains(&block)
    }

    fn extents(&self) -> impl Iterator<Item = Range<usize>> {
        let cuts = self.cuts.iter().map(|cut| usize::from(*cut));
        [0].into_iter().chain(cuts.clone()).zip(cuts.chain([WINDOW_BLOCKS])).map(|(start, end)| start..end)
    }
}

/// How the kernel routes one block.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Path {
    Loop,
    DirectReads,
    Direct,
}

#[derive(Clone, Copy, Debug)]
struct Load {
    /// Which window in each ten is hot. `None` spreads the I/O evenly.
    hot_window: Option<usize>,
    /// Whether the guest also writes its 1% per day.
    has_writes: bool,
}

const READS: Load = Load { hot_window: Some(0), has_writes: false };

#[derive(Debug)]
struct Measured {
    percent: f64,
    remaps: u32,
}

struct Model {
    rng: fastrand::Rng,
    windows: Vec<Window>,
    paths: Vec<Path>,
    selector: Selector,
    counts: Option<Arc<RegionCounts>>,
    pacer: Pacer,
    served: Served,
    hits: u64,
    remaps: u32,
    now_seconds: u64,
    /// When the kernel began or will begin to serve I/O. `None` while there is no mapping.
    direct_from_seconds: Option<u64>,
    /// The extents are chosen by their length alone.
    is_blind: bool,
}

impl Model {
    fn new(age: Age, divisor: usize) -> Self {
        let mut rng = fastrand::Rng::with_seed(1);
        let windows: Vec<Window> = (0..FULL_SIZE_WINDOWS / divisor).map(|index| Window::aged(age, index % 10 == 0, &mut rng)).collect();
        Self {
            rng,
            paths: vec![Path::Loop; windows.len() * WINDOW_BLOCKS],
            windows,
            selector: Selector::new(MAX_SEGMENTS / divisor, true),
            counts: None,
            pacer: Pacer::default(),
            served: Served::default(),
            hits: 0,
            remaps: 0,
            now_seconds: 0,
            direct_from_seconds: None,
            is_blind: false,
        }
    }

    fn traffic(&self) -> Traffic {
        Traffic { hits: self.hits, misses: self.served.requests }
    }

    fn remap(&mut self) -> Outcome {
        let mut selection = self.selector.begin(self.paths.len() as u64, self.traffic());
        for (index, window) in self.windows.iter().enumerate() {
            for extent in window.extents() {
                let logical = (index * WINDOW_BLOCKS + extent.start) as u64;
                // No extent continues the one before it on the volume.
                let physical = 2 * logical;
                let kind = if window.owns(extent.start as u8) { RunKind::Written(physical) } else { RunKind::Inherited(physical) };
                selection.add(Run { logical, len: extent.len() as u64, kind });
            }
        }
        let extents = selection.finish(&one_lun(1));
        self.paths.fill(Path::Loop);
        for extent in &extents {
            let path = if extent.is_inherited { Path::DirectReads } else { Path::Direct };
            self.paths[extent.logical as usize..][..extent.len as usize].fill(path);
        }
        if !self.is_blind {
            self.counts = self.selector.note_active(&extents, self.traffic()).cloned();
        }
        self.remaps += 1;
        self.direct_from_seconds.get_or_insert(self.now_seconds + REMAP_SECONDS);
        Outcome::Remapped { segments: extents.len(), took: Duration::from_secs(REMAP_SECONDS) }
    }

    fn is_serving(&self) -> bool {
        self.direct_from_seconds.is_some_and(|from| self.now_seconds >= from)
    }

    fn submit(&mut self, load: Load, is_write: bool) {
        let index = match load.hot_window {
            Some(hot) if self.rng.u8(..10) > 0 => self.rng.usize(..self.windows.len() / 10) * 10 + hot,
            _ => self.rng.usize(..self.windows.len()),
        };
        let block = self.rng.u8(..);
        let logical = index * WINDOW_BLOCKS + usize::from(block);
        let path = self.paths[logical];
        if self.is_serving() && (path == Path::Direct || path == Path::DirectReads && !is_write) {
            self.hits += 1;
            return;
        }
        self.served.requests += 1;
        if let Some(counts) = &self.counts {
            let note = if is_write { RegionCounts::note_write } else { RegionCounts::note_read };
            note(counts, logical as u64 * BLOCK_U64);
        }
        if is_write && !self.windows[index].owns(block) {
            self.copy_on_write(index, block);
        }
    }

    fn copy_on_write(&mut self, index: usize, block: u8) {
        self.served.changes += 1;
        let window = &mut self.windows[index];
        window.cut_out(block);
        window.owned.push(block);
        // The switch diverts the reads of all shared blocks in the window.
        for path in self.paths[index * WINDOW_BLOCKS..][..WINDOW_BLOCKS].iter_mut().filter(|path| **path == Path::DirectReads) {
            *path = Path::Loop;
        }
    }

    fn take_step(&mut self) {
        let now = Duration::from_secs(self.now_seconds);
        let remap_gain = self.selector.remap_gain(self.traffic());
        let sample = Sample { now, served: self.served, is_direct: self.direct_from_seconds.is_some(), may_be_direct: true, remap_gain };
        let outcome = match self.pacer.next_step(sample) {
            Some(Step::Remap(_)) => self.remap(),
            Some(Step::SendFlushes(_)) => Outcome::FlushesRerouted,
            Some(Step::Unmap) => Outcome::Unmapped,
            None => return,
        };
        self.pacer.finish_step(now, outcome);
    }

    fn run(&mut self, load: Load, seconds: u64) -> Measured {
        let before = self.traffic();
        let remaps_before = self.remaps;
        let ios_per_second = (FULL_SIZE_IOPS * self.windows.len() / FULL_SIZE_WINDOWS).max(MIN_IOPS);
        for _ in 0..seconds {
            self.now_seconds += 1;
            for _ in 0..ios_per_second {
                let is_write = load.has_writes && self.rng.usize(..FULL_SIZE_IOPS * 86_400) < FULL_SIZE_WRITES_PER_DAY;
                self.submit(load, is_write);
            }
            self.take_step();
        }
        let hits = (self.hits - before.hits) as f64;
        let misses = (self.served.requests - before.misses) as f64;
        Measured { percent: 100.0 * hits / (hits + misses), remaps: self.remaps - remaps_before }
    }

    /// Runs for two hours, and measures the third, in which the mapping must stay as it is.
    fn settle(&mut self, load: Load) -> f64 {
        let learning = self.run(load, 2 * HOUR_SECONDS);
        let settled = self.run(load, HOUR_SECONDS);
        println!("    first two hours: {learning:.1?}; third hour: {settled:.1?}");
        assert!(learning.remaps <= 12 && settled.remaps == 0, "{learning:?}, then {settled:?}");
        settled.percent
    }
}

fn check_ages(divisor: usize) {
    for (age, min_percent) in [(Age::HourDisplaced, 95.0), (Age::Mild, 94.0), (Age::Defragmented, 95.0), (Age::NoAutodefrag, 6.0)] {
        let mut model = Model::new(age, divisor);
        println!("{age:?}, {} extents, by heat and by length:", model.windows.iter().map(|window| window.cuts.len() + 1).sum::<usize>());
        let by_heat = model.settle(READS);
        let by_length = Model { is_blind: true, ..Model::new(age, divisor) }.settle(READS);
        assert!(by_heat >= min_percent && by_heat >= by_length, "{age:?}: {by_heat}% by heat, {by_length}% by length");
    }
}

fn check_day(divisor: usize) -> f64 {
    let load = Load { has_writes: true, ..READS };
    let day = Model::new(Age::Defragmented, divisor).run(load, 24 * HOUR_SECONDS);
    println!("a day after a snapshot: {day:.1?}");
    day.percent
}

#[test]
fn the_kernel_serves_most_reads_of_an_aged_image() {
    check_ages(SMALL);
}

/// The busy tenth alone has far more extents than a mapping holds.
#[test]
fn a_week_of_small_writes_leaves_the_kernel_a_fifth_of_the_reads() {
    let mut model = Model::new(Age::WeekDisplaced, SMALL);
    model.run(READS, 2 * HOUR_SECONDS);
    let settled = model.run(READS, HOUR_SECONDS);
    println!("with a week of snapshots: {settled:.1?}");
    assert!(settled.percent >= 19.0 && settled.remaps == 0, "{settled:?}");
}

#[test]
fn the_mapping_follows_the_io_when_it_moves() {
    let mut model = Model::new(Age::Mild, SMALL);
    let first = model.settle(READS);
    for hot_window in [3, 7, 0] {
        let load = Load { hot_window: Some(hot_window), ..READS };
        let learning = model.run(load, HOUR_SECONDS);
        // The old heat fades slowly, so a later mapping may still gain a little.
        let later = model.run(load, 3 * HOUR_SECONDS);
        assert!(learning.remaps + later.remaps <= 12 && later.percent >= first - 1.0, "{learning:?}, then {later:?} after {first}%");
    }
}

#[test]
fn a_small_image_with_short_extents_gets_all_its_hot_regions_mapped() {
    let mut model = Model::new(Age::NoAutodefrag, 256);
    model.windows.fill(Window::aged(Age::NoAutodefrag, true, &mut model.rng));
    model.selector = Selector::new(50_000, true);
    let percent = model.settle(READS);
    assert!(percent >= 94.0, "{percent}%");
}

#[test]
fn evenly_spread_io_causes_no_remapping() {
    let measured = Model::new(Age::Mild, SMALL).run(Load { hot_window: None, ..READS }, 4 * HOUR_SECONDS);
    assert_eq!(measured.remaps, 1, "{measured:?}");
}

#[test]
fn the_heat_outlasts_mappings_that_hide_the_hot_io() {
    let mut model = Model::new(Age::Mild, SMALL);
    let settled = model.settle(READS);
    for _ in 0..12 {
        model.remap();
        let measured = model.run(READS, HOUR_SECONDS / 4);
        assert!(measured.percent >= settled - 1.0 && measured.remaps == 0, "{measured:?} after {settled}%");
    }
}

#[test]
fn the_mapping_follows_a_day_of_copy_on_write() {
    let percent = check_day(SMALL);
    assert!(percent >= 84.0, "{percent}%");
}

#[test]
#[ignore = "replays the I/O of a very large image: make test-release"]
fn the_kernel_serves_most_io_of_an_aged_image_of_100_gib() {
    check_ages(1);
    let percent = check_day(1);
    assert!(percent >= 76.0, "{percent}%");
}
