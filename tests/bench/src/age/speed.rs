//! The speed of copy-on-write and of allocating writes, relative to plain overwrites, on a block device with a latency of 1 ms.
//!
//! Luna is measured with the jobs of [`crate::versions`], and qcow2 with `qemu-img bench`. Invariant: the three kinds of write follow each
//! other directly, in the same round, and every round starts when the background work of the previous one is complete.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use luna_tests::aging::{BLOCK_BYTES, wait_for_rest};
use luna_tests::{luna_bin, tool};

use super::qcow2;
use super::table::{Cell, Row, Unit};
use crate::fio::{Job, RANDOM, SPAN_BYTES};
use crate::site::{Kind, Site};
use crate::statistics::median;
use crate::versions::{self, Host};
use crate::world::World;

const LATENCY_MS: u64 = 1;
/// Distance between the writes of `qemu-img bench`, which wraps around. It is an odd number of clusters, so no cluster is written twice.
const QCOW2_STEP_BYTES: u64 = 2531 * qcow2::CLUSTER_BYTES;

/// Writes per second in one round.
struct Rates {
    overwrite: f64,
    allocating: f64,
    copy_on_write: f64,
}

/// The rounds of one job.
struct Comparison {
    luna: anyhow::Result<Vec<Rates>>,
    qcow2: anyhow::Result<Vec<Rates>>,
}

pub(super) fn rows(is_quick: bool) -> Vec<Row> {
    let jobs = [RANDOM[1], RANDOM[3]];
    let comparisons = compare(is_quick, &jobs);
    let mut rows = Vec::new();
    for (index, job) in jobs.iter().enumerate() {
        let mut add = |key: &str, kind: &str, rate: fn(&Rates) -> f64| {
            let title = format!("speed of {kind} relative to overwrites, {LATENCY_MS} ms LUN, depth {}", job.depth);
            let row = Row::new(&format!("speed-{key}-{}", job.depth), &title, Unit::Ratio, "at least 0.9");
            let ratio = |rounds: &Vec<Rates>| {
                median(&rounds.iter().map(|rates| rate(rates) / rates.overwrite).collect::<Vec<_>>()).unwrap_or(f64::NAN)
            };
            rows.push(match &comparisons {
                Ok(all) => row.luna(Cell::of(&all[index].luna, ratio)).qcow2(Cell::of(&all[index].qcow2, ratio)),
                Err(error) => row.luna(Cell::missing(error)),
            });
        };
        add("copy-on-write", "copy-on-write", |rates| rates.copy_on_write);
        add("allocating", "allocating writes", |rates| rates.allocating);
    }
    rows
}

fn compare(is_quick: bool, jobs: &[Job]) -> anyhow::Result<Vec<Comparison>> {
    let luna = luna_bin();
    // Luna's ratios are close to their goal, so they need more rounds.
    let luna_rounds = if is_quick { 1 } else { 15 };
    let qcow2_rounds = if is_quick { 1 } else { 3 };
    let time = Duration::from_millis(if is_quick { 250 } else { 400 });
    let mut world = World::new(Path::new("/dev/shm"))?;
    let mut missing = Vec::new();
    let mut site = Site::start(&mut world, LATENCY_MS, &[Kind::Device], std::slice::from_ref(&luna), None, &mut missing)?;
    site.mount_ext4(&mut world, &mut missing);
    let volume = site.volumes.first().with_context(|| missing.join("; "))?;
    let host = Host { luna: &luna, dir: &volume.mount.dir };
    let compare_job = |job: &Job| Comparison {
        luna: (0..luna_rounds).map(|_| luna_round(&host, &volume.disk, *job, time)).collect(),
        qcow2: (0..qcow2_rounds).map(|_| qcow2_round(site.ext4.as_deref().with_context(|| missing.join("; "))?, *job)).collect(),
    };
    Ok(jobs.iter().map(compare_job).collect())
}

fn luna_round(host: &Host<'_>, plain: &Path, job: Job, time: Duration) -> anyhow::Result<Rates> {
    let thin = host.dir.join("thin");
    let shared = host.dir.join("shared");
    File::create_new(&thin)?.set_len(SPAN_BYTES)?;
    versions::filled(&shared)?;
    host.snapshot("shared", "base")?;
    wait_for_rest(host.dir)?;
    // Copy-on-write comes last, so that the defragmentation that it starts slows no other job.
    let rates = versions::rates(time, job, &[plain, &thin, &shared])?;
    [thin, shared, host.dir.join("shared@base")].iter().try_for_each(std::fs::remove_file)?;
    Ok(Rates { overwrite: rates[0], allocating: rates[1], copy_on_write: rates[2] })
}

fn qcow2_round(dir: &Path, job: Job) -> anyhow::Result<Rates> {
    let thin = qcow2::Image::thin(dir.join("thin.qcow2"), SPAN_BYTES)?;
    let filled = qcow2::Image::filled(dir.join("filled.qcow2"), SPAN_BYTES)?;
    let overwrite = qcow2_rate(&filled, job)?;
    let allocating = qcow2_rate(&thin, job)?;
    filled.snapshot(0)?;
    let copy_on_write = qcow2_rate(&filled, job)?;
    [thin.path, filled.path].iter().try_for_each(std::fs::remove_file)?;
    Ok(Rates { overwrite, allocating, copy_on_write })
}

/// Writes per second, each to another cluster.
fn qcow2_rate(image: &qcow2::Image, job: Job) -> anyhow::Result<f64> {
    let count = if job.depth == 1 { 200 } else { 2000 };
    let options = format!("bench -w -f qcow2 -t none -i native -c {count} -d {} -s {BLOCK_BYTES} -S {QCOW2_STEP_BYTES}", job.depth);
    let output = tool("qemu-img", &options.split(' ').chain([image.path.as_str()]).collect::<Vec<_>>())?;
    let seconds = output.lines().find_map(|line| line.strip_circumfix("Run completed in ", " seconds.")?.parse::<f64>().ok());
    Ok(f64::from(count) / seconds.with_context(|| format!("qemu-img bench printed no duration: {output}"))?)
}
