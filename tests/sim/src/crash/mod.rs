//! Crash states: short workloads on one or two hosts, and every state that a power failure or the crash of a host may leave.
//!
//! The production code runs a workload once, on a LUN that records every change (the tape). From the tape, all states are built that
//! the guarantees of a disk allow. Each state is replayed, mounted, read, unmounted and checked by the production code. A small model
//! decides whether the content is correct. With two hosts, each host also crashes at each of its changes of the LUN, while the other
//! host continues, recovers it, and reads everything. Power may fail after that, too.
//!
//! | part | file |
//! |---|---|
//! | contents of the LUN that share memory | `image` |
//! | record of all changes, and crashes of a host | `tape` |
//! | production code of one or two hosts on one stack | `hosts` |
//! | the guest of an attached disk, and its devices | `guest` |
//! | reading a volume | `content` |
//! | workloads; the volumes at their start; running one | `work`; `base`; `run` |
//! | possible contents of the LUN; of the files; the comparison | `states`; `model`; `judge` |
//!
//! Unlike the other simulations, this one tries all choices where that is possible. But nothing overlaps: operations run one after the
//! other, and a host has one request in flight. It has no membership, network, time or kernel page cache.

mod base;
mod content;
mod guest;
mod hosts;
mod image;
mod judge;
mod model;
mod run;
mod states;
mod tape;
mod work;

pub use guest::GuestCounts;
pub use judge::Counts;
pub use states::{Cut, Effort};

use crate::Broken;
use base::Base;
use fastrand::Rng;
use judge::Judge;
use run::{RecordError, is_valid, record};
use std::panic::{AssertUnwindSafe, catch_unwind};
use tape::Fate;
use work::{GUEST_OPS, GUEST_SYNCS, OPS, Op, SYNCS, Step, Sync, VERSION_OPS};

/// What to explore.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// Operations per workload.
    pub length: usize,
    /// Number of hosts: 1 or 2.
    pub hosts: usize,
    /// Use the volume that is almost full.
    pub full: bool,
    /// Start with a snapshot, and make others. This changes the numbers of the workloads.
    pub versions: bool,
    /// Other workloads: each host has a thin disk with a snapshot attached, and a guest that writes and flushes it.
    pub attach: bool,
    /// Number of workloads to try, spread evenly over all; 0: all.
    pub sample: u64,
    /// Seed for random choices.
    pub seed: u64,
    /// How many states to try for each workload.
    pub effort: Effort,
    /// A rule to disable, to show that this is noticed.
    pub broken: Option<Broken>,
}

impl Setup {
    /// All workloads with `length` operations on `hosts` hosts.
    pub fn all(length: usize, hosts: usize) -> Self {
        Self { length, hosts, full: false, versions: false, attach: false, sample: 0, seed: 1, effort: Effort::FULL, broken: None }
    }
}

/// A crash state with a wrong content.
#[derive(Clone, Debug)]
pub struct Violation {
    /// Number of the workload.
    pub workload: u64,
    /// Operations and syncs of the workload.
    pub steps: String,
    /// What happened before the crash.
    pub state: String,
    /// What is wrong.
    pub what: String,
    /// Events on the LUN, one per line.
    pub tape: String,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "workload {}: {}; {}: {}", self.workload, self.steps, self.state, self.what)
    }
}

impl std::error::Error for Violation {}

/// The state that is examined now, for the report of a violation.
#[derive(Default)]
struct Location {
    state: String,
    tape: String,
}

/// The volume of a setup, and its workloads.
pub struct World {
    base: Base,
    setup: Setup,
    ops: Vec<Op>,
    syncs: &'static [Sync],
}

impl World {
    /// Creates the volume.
    ///
    /// # Errors
    /// The production code cannot create the volume.
    pub fn new(setup: Setup) -> Result<Self, String> {
        let more = VERSION_OPS.iter().filter(|_| setup.versions);
        let (ops, syncs) = if setup.attach { (GUEST_OPS, GUEST_SYNCS) } else { (OPS, SYNCS) };
        Ok(Self {
            base: Base::new(setup.full, setup.versions, setup.attach)?,
            setup,
            ops: ops.iter().chain(more).copied().collect(),
            syncs,
        })
    }

    /// Number of workload numbers. Some of them have no workload.
    pub fn numbers(&self) -> u64 {
        (0..self.setup.length).map(|_| (self.ops.len() * self.syncs.len()) as u64 * self.placements()).product()
    }

    /// Workload numbers that the setup selects.
    pub fn chosen(&self) -> Vec<u64> {
        let all = self.numbers();
        if self.setup.sample == 0 || self.setup.sample >= all {
            return (0..all).collect();
        }
        let mut rng = Rng::with_seed(self.setup.seed);
        let part = all / self.setup.sample;
        (0..self.setup.sample).map(|n| n * part + rng.u64(0..part)).collect()
    }

    /// With two hosts, the sync is done on the host of the operation or on the other host.
    fn placements(&self) -> u64 {
        if self.setup.hosts == 1 { 1 } else { 2 }
    }

    /// Workload `n`. `None`: an operation would be refused, or the workload is equal to another one.
    fn steps(&self, mut n: u64) -> Option<Vec<Step>> {
        let mut next_digit = |of: usize| {
            let got = (n % of as u64) as usize;
            n /= of as u64;
            got
        };
        let hosts = self.setup.hosts;
        let mut steps = Vec::new();
        // The digits of the last step come first, so that neighbouring numbers start with equal steps.
        for i in (0..self.setup.length).rev() {
            let (op, sync) = (self.ops[next_digit(self.ops.len())], self.syncs[next_digit(self.syncs.len())]);
            let elsewhere = next_digit(self.placements() as usize);
            if elsewhere == 1 && !matches!(sync, Sync::File | Sync::Dir) {
                return None;
            }
            let host = i % hosts;
            steps.push(Step { host, op, sync, sync_host: (host + elsewhere) % hosts });
        }
        steps.reverse();
        is_valid(&self.base.model, &steps).then_some(steps)
    }

    /// Finds the number of a workload. A step is the debug text of its operation and sync, and whether the sync is on the other host.
    pub fn number(&self, steps: &[(&str, &str, bool)]) -> Option<u64> {
        steps.iter().try_fold(0, |n, (op, sync, elsewhere)| {
            let op = self.ops.iter().position(|o| format!("{o:?}") == *op)? as u64;
            let sync = self.syncs.iter().position(|s| format!("{s:?}") == *sync)? as u64;
            let n = n * self.placements() + u64::from(*elsewhere);
            Some((n * self.syncs.len() as u64 + sync) * self.ops.len() as u64 + op)
        })
    }

    /// Creates an explorer. Each thread needs its own.
    pub fn explorer(&self) -> Explorer<'_> {
        Explorer { world: self, judge: Judge::new(&self.base, self.setup.broken) }
    }
}

/// Explores workloads one after the other, with caches for equal contents.
pub struct Explorer<'a> {
    world: &'a World,
    judge: Judge<'a>,
}

impl Explorer<'_> {
    /// Explores workload `n`. `None`: the number has no workload.
    ///
    /// # Errors
    /// The first wrong state.
    pub fn explore(&mut self, n: u64) -> Option<Result<Counts, Violation>> {
        let steps = self.world.steps(n)?;
        let steps_text = format!("{steps:?}");
        let mut location = Location { state: "recording".into(), ..Location::default() };
        let seed = seed_of(self.world.setup.seed, &steps_text);
        let got = catch_unwind(AssertUnwindSafe(|| self.workload(&steps, seed, &mut location))).unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
            Err(format!("the production code panicked: {}", text.unwrap_or_default()))
        });
        let counts = self.judge.next_workload();
        if got.is_err() {
            self.judge.clear_caches();
        }
        Some(got.map(|()| counts).map_err(|what| Violation {
            workload: n,
            steps: steps_text,
            state: location.state,
            what,
            tape: location.tape,
        }))
    }

    fn workload(&mut self, steps: &[Step], seed: u64, location: &mut Location) -> Result<(), String> {
        let (s, mut rng) = (self.world.setup, Rng::with_seed(seed));
        self.judge.counts.workloads = 1;
        let run = match record(&self.world.base, steps, s.hosts, None, s.broken) {
            Ok(run) => run,
            Err(RecordError::NoSpace) => {
                self.judge.counts.no_space += 1;
                return Ok(());
            }
            Err(RecordError::Wrong(what)) => return Err(what),
        };
        self.judge.counts.events += run.tape.len() as u64;
        self.judge.counts.guests = *run.hosts.guest_counts.lock();
        self.power_cuts(&run, 0, s.effort, &mut rng, location)?;
        let changes: Vec<Vec<usize>> = (0..s.hosts).map(|h| run.hosts.host(h).tape_disk.changes.lock().clone()).collect();
        drop(run);
        if s.hosts > 1 {
            for (h, changes) in changes.iter().enumerate() {
                for (at, sectors) in changes.iter().enumerate() {
                    for fate in fates(*sectors, s.effort, &mut rng) {
                        self.crash_one_host(steps, (h, at, fate), &mut rng, location)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn power_cuts(&mut self, run: &run::Run, from: usize, effort: Effort, rng: &mut Rng, location: &mut Location) -> Result<(), String> {
        let judge = &mut self.judge;
        judge.next_story();
        states::for_each_state(&run.start, &run.tape, from, effort, rng, &mut |image, at, cut| {
            let mark = run.marks.partition_point(|(m, _)| *m <= at);
            let got = judge.judge_state(image, cut, &run.story, run.known(at), mark);
            if got.is_err() {
                location.state = format!("power failure after {at} of {} events ({cut:?})", run.tape.len());
                location.tape = tape::describe(&run.tape, &hosts::VOLUME);
            }
            got
        })
    }

    fn crash_one_host(&mut self, steps: &[Step], death: run::CrashPoint, rng: &mut Rng, location: &mut Location) -> Result<(), String> {
        location.state = format!("host {} crashes at its change {} ({:?})", death.0, death.1, death.2);
        let s = &self.world.setup;
        let run = match record(&self.world.base, steps, s.hosts, Some(death), s.broken) {
            Ok(run) => run,
            Err(RecordError::NoSpace) => return Ok(()),
            Err(RecordError::Wrong(what)) => return Err(what),
        };
        let Some(died) = run.died else { return Ok(()) };
        self.judge.counts.deaths += 1;
        let mut known = run.known(usize::MAX).clone();
        let survivor = 1 - death.0;
        known.must_survive.extend(run.story.done.iter().enumerate().filter(|(_, d)| d.host == survivor).map(|(i, _)| i));
        self.judge.check_survivor(&run.hosts, survivor, &run.story, &known)?;
        if rng.u64(0..s.effort.deaths) == 0 {
            let before = location.state.clone();
            self.power_cuts(&run, died + 1, Effort::ASIDE, rng, location)
                .inspect_err(|_| location.state = format!("{before}, then {}", location.state))?;
        }
        Ok(())
    }
}

/// Depends on the steps only, not on the number of the workload.
fn seed_of(seed: u64, steps: &str) -> u64 {
    steps.bytes().fold(seed ^ 0xcbf2_9ce4_8422_2325, |h, b| (h ^ u64::from(b)).wrapping_mul(0x0100_0000_01b3))
}

/// The possible results of the request in which a host crashes.
fn fates(sectors: usize, effort: Effort, rng: &mut Rng) -> Vec<Fate> {
    let mut all = vec![Fate::Lost, Fate::Landed];
    for _ in 0..effort.cuts.div_ceil(2).min(sectors.saturating_sub(1)) {
        all.push(Fate::Head(rng.usize(1..sectors)));
        all.push(Fate::Tail(rng.usize(1..sectors)));
    }
    all.push(Fate::Any(rng.u64(..)));
    all
}
