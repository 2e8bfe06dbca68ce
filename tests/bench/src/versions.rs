//! What snapshots and clones cost: the bars of `docs/reference/performance.md` for them.
//!
//! Snapshots are made with the commands that administrators use, so the start of a process is part of each figure, except where many clones
//! are made by one call. A "guest" is a thread that overwrites random blocks with O_DIRECT, one at a time, and remembers the time of each.
//!
//! Invariant: both sides of a ratio are measured in turns, in the same rounds.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use luna_tests::io::{Aligned, direct};

use crate::fio::{self, Job, Load, RANDOM, SPAN_BYTES, Target, Task};
use crate::product;
use crate::site::{Kind, Site, fill};
use crate::statistics::median;
use crate::world::{self, World};

/// Extents of the disk that is cloned, 1 MiB apart, and the number of clones.
const EXTENTS: u64 = 100_000;
const CLONES: usize = 1000;
/// Snapshots of the disk whose speed is measured.
const SNAPSHOTS: usize = 100;
/// How long a guest writes around a snapshot.
const AROUND: Duration = Duration::from_millis(150);

/// Settings of a run.
pub struct Plan {
    /// Latencies of the LUNs.
    pub latencies_ms: Vec<u64>,
    /// Number of rounds.
    pub rounds: usize,
    /// Duration of one measurement.
    pub time: Duration,
    /// The `luna` binary. `None`: the one beside this program.
    pub luna: Option<PathBuf>,
    /// Directory for the LUN files and mount points.
    pub medium: PathBuf,
}

/// A mount and its binary.
pub(crate) struct Host<'a> {
    pub(crate) luna: &'a Path,
    pub(crate) dir: &'a Path,
}

impl Host<'_> {
    fn luna(&self, args: &[&str], paths: &[&Path]) -> anyhow::Result<f64> {
        let begin = Instant::now();
        world::run(Command::new(self.luna).args(args).args(paths))?;
        Ok(begin.elapsed().as_secs_f64() * 1e3)
    }

    /// Makes a snapshot of `disk`, as this host sees it. Returns the milliseconds.
    pub(crate) fn snapshot(&self, disk: &str, name: &str) -> anyhow::Result<f64> {
        self.luna(&["snapshot", "--name", name], &[&self.dir.join(disk)])
    }

    /// Requests to other hosts for locks, and messages, that this host has sent.
    fn traffic(&self) -> anyhow::Result<(u64, u64)> {
        let counters = self.counters()?;
        Ok((counters.lock_requests, counters.messages_sent))
    }

    pub(crate) fn counters(&self) -> anyhow::Result<luna_control::counters::Counters> {
        let text = world::run(Command::new(self.luna).args(["status", "--json"]).arg(self.dir))?;
        serde_json::from_str::<luna_control::Status>(&text)?.counters.context("luna status has no counters")
    }
}

/// Creates a file with data in the range of the jobs.
pub(crate) fn filled(path: &Path) -> anyhow::Result<()> {
    let file = File::create_new(path)?;
    fill(&file)?;
    Ok(file.sync_all()?)
}

/// Runs the measurement and prints a table for each latency.
pub fn run(plan: &Plan) -> anyhow::Result<()> {
    let luna =
        plan.luna.clone().or_else(product::default_binary).context("no `luna` binary in the directory of this program; use --luna FILE")?;
    for latency_ms in &plan.latencies_ms {
        let mut world = World::new(&plan.medium)?;
        let mut missing = Vec::new();
        let mut site = Site::start(&mut world, *latency_ms, &[Kind::Nbd], std::slice::from_ref(&luna), None, &mut missing)?;
        site.mount_second_hosts(&mut world, &mut missing);
        let volume = site.volumes.first().with_context(|| missing.join("; "))?;
        let second = volume.second.as_deref().with_context(|| missing.join("; "))?;
        let (one, other) = (Host { luna: &luna, dir: &volume.mount.dir }, Host { luna: &luna, dir: second });
        println!("\nLUN of {latency_ms} ms over NBD\n\n| measure | figure | bar |\n|---|---|---|");
        let row = |what: &str, figure: String, bar: &str| println!("| {what} | {figure} | {bar} |");
        row("clones per second of a disk of 100 GiB with 100,000 extents, one host", clones(&one)?, "1,000");
        let (own, from_other, none) = pauses(plan, &one, &other)?;
        row("longest write of a guest around a snapshot, made on its host", own, if *latency_ms == 0 { "10 ms" } else { "50 ms" });
        row("the same, made on another host", from_other, if *latency_ms == 0 { "10 ms" } else { "50 ms" });
        row("the same, without a snapshot", none, "");
        row("`luna snapshot` of an idle disk, with the start of the process", command(plan, &one)?, "10 ms");
        row("first overwrites after a snapshot, depth 32, of first writes into a thin file", first_overwrites(plan, &one)?, "0.8");
        for (what, figure) in after_many(plan, &one)? {
            row(&what, figure, "0.97");
        }
        row("overwrites of a guest while snapshots are deleted, depth 32, of those before", deletion(plan, &one)?, "0.9");
        row(
            "lock requests, and messages, of two hosts that overwrite clones of one snapshot",
            together(plan, &one, &other, &world.dir)?,
            "0",
        );
    }
    Ok(())
}

fn clones(host: &Host<'_>) -> anyhow::Result<String> {
    let disk = host.dir.join("template");
    let file = direct(&disk)?;
    file.set_len(100 << 30)?;
    let block = Aligned::new(4096);
    (0..EXTENTS).try_for_each(|n| file.write_all_at(block.bytes(), n << 20))?;
    host.snapshot("template", "base")?;
    let targets: Vec<PathBuf> = (0..CLONES).map(|n| host.dir.join(format!("clone-{n}"))).collect();
    let mut paths = vec![host.dir.join("template@base")];
    paths.extend(targets.iter().cloned());
    let all: Vec<&Path> = paths.iter().map(PathBuf::as_path).collect();
    let millis = host.luna(&["clone"], &all)?;
    targets.iter().try_for_each(std::fs::remove_file)?;
    Ok(format!("{:.0}", CLONES as f64 * 1e3 / millis))
}

/// Writes random blocks until `end`. Returns the longest time of a write in milliseconds.
fn guest(disk: &Path, end: &AtomicBool) -> anyhow::Result<f64> {
    let file = direct(disk)?;
    let (block, mut longest, mut state) = (Aligned::new(4096), Duration::ZERO, 1u64);
    while !end.load(Ordering::Relaxed) {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let begin = Instant::now();
        file.write_all_at(block.bytes(), (state >> 33) % (SPAN_BYTES / 4096) * 4096)?;
        longest = longest.max(begin.elapsed());
    }
    Ok(longest.as_secs_f64() * 1e3)
}

/// Runs `action` while a guest writes. Returns the longest write.
fn beside_guest(disk: &Path, action: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<f64> {
    let end = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let guest = scope.spawn(|| guest(disk, &end));
        std::thread::sleep(AROUND);
        let done = action();
        std::thread::sleep(AROUND);
        end.store(true, Ordering::Relaxed);
        let longest = guest.join().map_err(|_| anyhow!("thread panicked"))?;
        done.and(longest)
    })
}

fn pauses(plan: &Plan, one: &Host<'_>, other: &Host<'_>) -> anyhow::Result<(String, String, String)> {
    let disk = one.dir.join("guest");
    filled(&disk)?;
    let (mut own, mut from_other, mut none) = (Vec::new(), Vec::new(), Vec::new());
    for n in 0..plan.rounds * 5 {
        own.push(beside_guest(&disk, || one.snapshot("guest", &format!("own-{n}")).map(drop))?);
        from_other.push(beside_guest(&disk, || other.snapshot("guest", &format!("other-{n}")).map(drop))?);
        none.push(beside_guest(&disk, || Ok(()))?);
    }
    let show = |values: Vec<f64>| {
        let most = values.iter().copied().fold(0.0, f64::max);
        format!("{:.1} ms, at most {most:.1}", median(&values).unwrap_or(f64::NAN))
    };
    Ok((show(own), show(from_other), show(none)))
}

fn command(plan: &Plan, host: &Host<'_>) -> anyhow::Result<String> {
    filled(&host.dir.join("idle"))?;
    let times: anyhow::Result<Vec<f64>> = (0..plan.rounds * 10).map(|n| host.snapshot("idle", &n.to_string())).collect();
    Ok(format!("{:.1} ms", median(&times?).unwrap_or(f64::NAN)))
}

/// Operations per second of one job on each file, in turns.
pub(crate) fn rates(time: Duration, job: Job, files: &[&Path]) -> anyhow::Result<Vec<f64>> {
    let tasks: Vec<Task> = files.iter().map(|f| Task::new(job, Target::Path(f.into()))).collect();
    fio::run(&tasks, time)?.into_iter().map(|rate| rate.context("fio failed")).collect()
}

fn first_overwrites(plan: &Plan, host: &Host<'_>) -> anyhow::Result<String> {
    let (disk, thin) = (host.dir.join("first"), host.dir.join("thin"));
    filled(&disk)?;
    let mut ratios = Vec::new();
    for n in 0..plan.rounds {
        host.snapshot("first", &n.to_string())?;
        File::create(&thin)?.set_len(SPAN_BYTES)?;
        let rates = rates(plan.time, RANDOM[3], &[&disk, &thin])?;
        ratios.push(rates[0] / rates[1]);
        std::fs::remove_file(&thin)?;
    }
    Ok(format!("{:.2}", median(&ratios).unwrap_or(f64::NAN)))
}

fn after_many(plan: &Plan, host: &Host<'_>) -> anyhow::Result<Vec<(String, String)>> {
    let (old, plain) = (host.dir.join("many"), host.dir.join("plain"));
    filled(&old)?;
    filled(&plain)?;
    let file = OpenOptions::new().write(true).open(&old)?;
    for n in 0..SNAPSHOTS {
        host.snapshot("many", &n.to_string())?;
        (0..20)
            .try_for_each(|k| file.write_all_at(&[n as u8; 4096], (n as u64 * 2_654_435_761 + k * 7919) % (SPAN_BYTES / 4096) * 4096))?;
    }
    // the first overwrites
    (0..SPAN_BYTES >> 20).try_for_each(|n| file.write_all_at(&vec![9; 1 << 20], n << 20))?;
    file.sync_all()?;
    let mut rows = Vec::new();
    for job in &RANDOM[..4] {
        let mut ratios = Vec::new();
        for _ in 0..plan.rounds {
            let rates = rates(plan.time, *job, &[&old, &plain])?;
            ratios.push(rates[0] / rates[1]);
        }
        rows.push((format!("{} after 100 snapshots, of a disk without", job.title), format!("{:.2}", median(&ratios).unwrap_or(f64::NAN))));
    }
    Ok(rows)
}

fn deletion(plan: &Plan, host: &Host<'_>) -> anyhow::Result<String> {
    let disk = host.dir.join("busy");
    filled(&disk)?;
    let mut ratios = Vec::new();
    for n in 0..plan.rounds {
        // each snapshot owns all of the disk's old blocks
        for k in 0..4 {
            host.snapshot("busy", &format!("{n}-{k}"))?;
            let file = OpenOptions::new().write(true).open(&disk)?;
            (0..SPAN_BYTES >> 20).try_for_each(|at| file.write_all_at(&vec![k; 1 << 20], at << 20))?;
            file.sync_all()?;
        }
        let before = rates(plan.time, RANDOM[3], &[&disk])?[0];
        let snapshots = (0..4).map(|k| host.dir.join(format!("busy@{n}-{k}")));
        let during = std::thread::scope(|scope| {
            let load = scope.spawn(|| rates(plan.time, RANDOM[3], &[&disk]));
            // fio needs this time to start
            std::thread::sleep(Duration::from_millis(500));
            snapshots.clone().for_each(|s| drop(std::fs::remove_file(s)));
            load.join().map_err(|_| anyhow!("thread panicked"))?
        })?[0];
        ratios.push(during / before);
    }
    Ok(format!("{:.2}", median(&ratios).unwrap_or(f64::NAN)))
}

fn together(plan: &Plan, one: &Host<'_>, other: &Host<'_>, scratch: &Path) -> anyhow::Result<String> {
    filled(&one.dir.join("shared"))?;
    one.snapshot("shared", "base")?;
    let from = one.dir.join("shared@base");
    one.luna(&["clone"], &[&from, &one.dir.join("clone-a"), &one.dir.join("clone-b")])?;
    let (mine, theirs) = (one.dir.join("clone-a"), other.dir.join("clone-b"));
    let loads = [Load::start(RANDOM[3], &mine, scratch)?, Load::start(RANDOM[3], &theirs, scratch)?];
    // until both have the locks of their files and some groups
    std::thread::sleep(plan.time);
    let before = [one.traffic()?, other.traffic()?];
    std::thread::sleep(plan.time);
    let after = [one.traffic()?, other.traffic()?];
    drop(loads);
    let sum = |pick: fn(&(u64, u64)) -> u64| after.iter().map(pick).sum::<u64>() - before.iter().map(pick).sum::<u64>();
    Ok(format!("{}, and {}, in {} ms", sum(|t| t.0), sum(|t| t.1), plan.time.as_millis()))
}
