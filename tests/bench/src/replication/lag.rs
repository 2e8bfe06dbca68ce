//! The age of the newest recovery point while many guests write.
//!
//! The measurement starts when the first copy is complete and every service has delivered a recovery point. Invariant: once it has started,
//! it ends with a report, even after a signal, the exit of a sender or a shortage of space.

use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use luna_tests::aging::{BLOCK_BYTES, GIB, MIB};
use luna_tests::io::direct;

use super::ages::{Ages, Arrival};
use super::guest::{self, Guests, Tally};
use super::images;
use super::plan::Plan;
use super::sender::{Log, PIPE, Service, Set};
use super::sites::{self, Sites};
use super::table::{self, mib, row, try_row};
use crate::cpu;
use crate::versions::Host;

const MAX_IMAGES_PER_SET: u64 = 32;
/// Above this use of the target, old recovery points are deleted.
const MAX_TARGET_PERCENT: u64 = 70;
/// Interval of the checks for space. It gives a deletion the time to show in the free space.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
const PROGRESS_INTERVAL: Duration = Duration::from_mins(1);
/// Number of different errors that the report quotes.
const MAX_QUOTED_ERRORS: usize = 5;

/// What the run leaves behind. The guests and the senders have stopped.
pub(super) struct Outcome {
    /// Keeps the images open, as their VMs would. They must be closed before the sites are dropped.
    pub(super) open_images: Vec<std::fs::File>,
    pub(super) sets: Vec<Set>,
    pub(super) sites: Sites,
}

/// Refuses sizes that cannot work, before any part has run.
pub(super) fn check(plan: &Plan) -> anyhow::Result<()> {
    ensure!(
        plan.sets <= plan.images && plan.images.div_ceil(plan.sets) <= MAX_IMAGES_PER_SET,
        "cannot divide {} images among {} sets; choose --sets so that each has 1 to {MAX_IMAGES_PER_SET}",
        plan.images,
        plan.sets
    );
    let data_bytes = plan.images * plan.image_mib * MIB;
    ensure!(
        2 * data_bytes <= plan.lun_gib * GIB,
        "images of {} in total leave no room for recovery points; use --lun-gib {} or more",
        mib(data_bytes),
        (2 * data_bytes).div_ceil(GIB)
    );
    sites::ensure_space(&plan.medium, 2 * plan.lun_gib * GIB)
}

pub(super) fn run(plan: &Plan) -> anyhow::Result<Outcome> {
    let sites = Sites::start(plan, plan.lun_gib * GIB)?;
    let sets = (0..plan.sets).map(|index| create_set(plan, &sites, index)).collect::<anyhow::Result<Vec<_>>>()?;
    let all_images: Vec<PathBuf> = sets.iter().flat_map(|set| set.images.clone()).collect();
    let open_images = all_images.iter().map(|image| direct(image)).collect::<anyhow::Result<_>>()?;
    let clock_images: Vec<PathBuf> = sets.iter().map(|set| set.images[0].clone()).collect();
    let clocks = Guests::clocks(&clock_images)?;
    let services = sets.iter().zip(clock_images).map(|(set, clock)| Service::start(plan, set, Some(clock)));
    let mut services = services.collect::<anyhow::Result<Vec<_>>>()?;
    services.iter_mut().try_for_each(|service| service.wait_for_first_round(plan))?;

    let guests = Guests::random(&all_images, Some(plan.iops))?;
    let mut run = Run { plan, sites: &sites, sets: &sets, services, guests, clocks, deleted_points: 0 };
    let start = run.sample();
    println!();
    if let Err(reason) = run.supervise(&start) {
        println!("Ending early: {reason:#}");
    }
    run.report(&start, &run.sample());
    drop(run);
    Ok(Outcome { open_images, sets, sites })
}

/// Writes the images of one set, and makes their first copy.
fn create_set(plan: &Plan, sites: &Sites, index: u64) -> anyhow::Result<Set> {
    plan.ensure_not_interrupted()?;
    let numbers = (index..plan.images).step_by(plan.sets as usize);
    let paths = numbers.map(|number| sites.source.dir().join(format!("vm-{number}.raw"))).collect();
    let set = Set::new(sites.source.dir(), sites.target.dir(), &format!("replica-{index}"), paths);
    set.images.iter().try_for_each(|image| images::write(image, plan.image_mib * MIB))?;
    set.send(PIPE)?;
    Ok(set)
}

/// All counters at one moment.
struct Sample {
    time: f64,
    tally: Tally,
    logs: Vec<Log>,
    cpu_seconds: Vec<(&'static str, f64)>,
}

impl Sample {
    fn arrivals(&self) -> Vec<Vec<Arrival>> {
        self.logs.iter().map(|log| log.arrivals.clone()).collect()
    }

    fn window_since(&self, earlier: &Self) -> Range<f64> {
        earlier.time..self.time
    }

    fn iops_since(&self, earlier: &Self) -> f64 {
        (self.tally.writes - earlier.tally.writes) as f64 / (self.time - earlier.time)
    }

    /// The growth of one counter of the senders.
    fn growth_since(&self, earlier: &Self, counter: fn(&Log) -> u64) -> u64 {
        self.logs.iter().zip(&earlier.logs).map(|(now, before)| counter(now) - counter(before)).sum()
    }
}

struct Run<'a> {
    plan: &'a Plan,
    sites: &'a Sites,
    sets: &'a [Set],
    guests: Guests,
    clocks: Guests,
    services: Vec<Service>,
    deleted_points: u64,
}

impl Run<'_> {
    fn max_age(&self) -> f64 {
        2.0 * self.plan.interval as f64
    }

    fn sample(&self) -> Sample {
        let loops: Vec<u32> = self.services.iter().map(Service::pid).collect();
        Sample {
            time: guest::now(),
            tally: self.guests.tally(),
            logs: self.services.iter().map(Service::log).collect(),
            cpu_seconds: vec![
                ("source daemon", cpu::own_seconds(&[self.sites.source.mount.daemon])),
                ("target daemon", cpu::own_seconds(&[self.sites.target.mount.daemon])),
                ("senders and receivers", cpu::children_seconds(&loops)),
                ("NBD servers", cpu::own_seconds(&self.sites.both().map(|site| site.server.pid))),
                ("guests", cpu::own_seconds(&[std::process::id()])),
                ("idle", cpu::idle_seconds()),
            ],
        }
    }

    /// Lets the load run for its duration. An error is the reason for ending early.
    fn supervise(&mut self, start: &Sample) -> anyhow::Result<()> {
        let begin = Instant::now();
        let mut previous = self.sample();
        let mut next_progress = PROGRESS_INTERVAL;
        while let Some(left) = Duration::from_secs(self.plan.duration).checked_sub(begin.elapsed()) {
            self.plan.sleep(left.min(CHECK_INTERVAL))?;
            self.services.iter_mut().try_for_each(Service::ensure_running)?;
            ensure!(sites::free_bytes(&self.plan.medium)? > sites::RESERVE_BYTES / 2, "{} is almost full", self.plan.medium.display());
            if let Err(error) = self.make_room() {
                println!("Cannot make room on the target: {error:#}");
            }
            if begin.elapsed() >= next_progress {
                let now = self.sample();
                self.print_progress(start, &previous, &now);
                previous = now;
                next_progress += PROGRESS_INTERVAL;
            }
        }
        Ok(())
    }

    fn make_room(&mut self) -> anyhow::Result<()> {
        if self.sites.target.used_bytes()? > self.plan.lun_gib * GIB / 100 * MAX_TARGET_PERCENT {
            for set in self.sets {
                self.deleted_points += u64::from(set.delete_oldest()?);
            }
        }
        Ok(())
    }

    fn print_progress(&self, start: &Sample, previous: &Sample, now: &Sample) {
        let arrivals = now.arrivals();
        let used = self.sites.both().map(|site| site.used_bytes().map_or_else(|error| error.to_string(), mib));
        println!(
            "{:.0} s: {:.2}% within {} s so far; last minute: age up to {:.1} s, {:.0} IOPS, {} sent, {} errors, cores: {}; used: {}",
            now.time - start.time,
            Ages::of_oldest(&arrivals, &now.window_since(start)).share_within(self.max_age()) * 100.0,
            self.max_age(),
            Ages::of_oldest(&arrivals, &now.window_since(previous)).max(),
            now.iops_since(previous),
            mib(now.growth_since(previous, |log| log.sent_bytes)),
            now.growth_since(previous, |log| log.errors.len() as u64) + now.tally.errors - previous.tally.errors,
            cpu_use(previous, now).map(|(name, _, cores)| format!("{name} {cores:.2}")).collect::<Vec<_>>().join(", "),
            used.join(" and ")
        );
    }

    fn report(&self, start: &Sample, end: &Sample) {
        let Plan { images, image_mib, sets, iops, interval, .. } = self.plan;
        let seconds = end.time - start.time;
        table::header(&format!(
            "Lag: {images} images of {image_mib} MiB in {sets} sets, each with {iops} writes a second, sent every {interval} s, for {seconds:.0} s"
        ));
        let arrivals = end.arrivals();
        let window = end.window_since(start);
        self.report_ages("the set that is furthest behind", &Ages::of_oldest(&arrivals, &window), "at least 99.9%");
        self.report_ages("the average set", &Ages::of_each(&arrivals, &window), "");
        row("recovery points", end.growth_since(start, |log| log.rounds), "");
        row("IOPS of all guests", format!("{:.0}", end.iops_since(start)), &(images * u64::from(*iops)).to_string());
        let tally = &end.tally;
        let latencies = [tally.mean_ms(), tally.quantile_ms(0.5), tally.quantile_ms(0.999), tally.longest.as_secs_f64() * 1e3];
        row("latency of their writes: mean, p50, p99.9, max", latencies.map(|ms| format!("{ms:.1} ms")).join(", "), "");

        let changed_bytes = end.growth_since(start, |log| log.changed_bytes);
        let sent_bytes = end.growth_since(start, |log| log.sent_bytes);
        row("written by the guests", mib((tally.writes - start.tally.writes) * BLOCK_BYTES), "");
        row("changed, according to the senders", mib(changed_bytes), "");
        let ratio = sent_bytes as f64 / changed_bytes as f64;
        row("on the link, and relative to the changes", format!("{}, {ratio:.3}", mib(sent_bytes)), "at most 1.05");
        let mut errors: Vec<&String> = end.logs.iter().flat_map(|log| &log.errors).collect();
        row("failed rounds, and failed writes", format!("{}, {}", errors.len(), tally.errors + self.clocks.tally().errors), "0, 0");
        for (name, seconds, cores) in cpu_use(start, end) {
            row(&format!("CPU time, {name}"), format!("{seconds:.1} s, {cores:.2} cores"), "");
        }
        self.report_space();
        errors.sort();
        errors.dedup();
        errors.iter().take(MAX_QUOTED_ERRORS).for_each(|error| println!("\nA round failed: {error}"));
    }

    fn report_ages(&self, subject: &str, ages: &Ages, goal: &str) {
        let share = format!("{:.3}%", ages.share_within(self.max_age()) * 100.0);
        row(&format!("time with a recovery point at most {} s old, for {subject}", self.max_age()), share, goal);
        let figures = [ages.quantile(0.5), ages.quantile(0.999), ages.max()];
        row("that age: p50, p99.9, max", figures.map(|seconds| format!("{seconds:.1} s")).join(", "), "");
    }

    fn report_space(&self) {
        for site in self.sites.both() {
            let figure = site.used_bytes().and_then(|used| Ok(format!("{}, {}", mib(used), mib(site.medium_bytes()?))));
            try_row(&format!("space used on the {}, and by its LUN file", site.name), figure, "");
            let counters = Host { luna: &site.mount.binary, dir: site.dir() }.counters();
            let files = counters.and_then(|counters| counters.files.context("luna status has no counters of file data"));
            let figure = files.map(|files| format!("{}, {}", mib(files.defrag_moved_bytes), mib(files.defrag_backlog_bytes)));
            try_row(&format!("data that defragmentation has moved on the {}, and its backlog", site.name), figure, "");
        }
        let kept: anyhow::Result<usize> = self.sets.iter().map(|set| Ok(set.recovery_points()?.len())).sum();
        let figure = kept.map(|kept| format!("{kept}, {}", self.deleted_points));
        try_row("recovery points on the target, and those that the benchmark deleted for space", figure, "");
    }
}

/// For each kind of process: its name, its CPU seconds between two samples, and the cores that this equals.
fn cpu_use<'a>(earlier: &'a Sample, later: &'a Sample) -> impl Iterator<Item = (&'static str, f64, f64)> + 'a {
    earlier.cpu_seconds.iter().zip(&later.cpu_seconds).map(|((name, before), (_, after))| {
        let seconds = (after - before).max(0.0);
        (*name, seconds, seconds / (later.time - earlier.time))
    })
}
