//! `luna-bench large`: how the cost of each operation grows with the size of an old image and of its crowded volume.
//!
//! Invariants: each operation starts on a new mount, so that it finds nothing cached unless its title says so. `luna fsck` checks the volume
//! before the first one and after the last.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use luna_tests::aging::{GIB, wait_for_rest};
use luna_tests::io::direct;
use luna_tests::large::{LargeVolume, PAGE_BYTES, Shape, read_pages, write_ranges};

use crate::{cpu, product};

const VOLUME_BYTES_PER_IMAGE_BYTE: u64 = 8;
const DAILY_REWRITE_PERCENT: u64 = 2;
const READS: u64 = 10_000;
/// Each miss loads many leaves, so one random read for this many extents caches nearly all of them.
const EXTENTS_PER_WARMING_READ: u64 = 400;
const LARGE_WRITES: u64 = 1000;
const LARGE_WRITE_BYTES: u64 = 256 << 10;
/// The number of pages in which the two newest snapshots differ.
const CHANGES: u64 = 1000;

/// What to measure.
#[derive(clap::Args)]
pub struct Plan {
    /// Sizes of the image in GiB; its volume is eight times as large, and needs about 3 MiB of memory for each GiB of the image
    #[arg(long, value_delimiter = ',', default_value = "4,40,400", value_parser = clap::value_parser!(u64).range(1..=4096))]
    gib: Vec<u64>,
    /// Latency of the LUN in microseconds
    #[arg(long, default_value_t = 500)]
    latency_us: u64,
    /// The `luna` binary to measure, which may be of an earlier release [default: $LUNA_BIN, or the one beside this program]
    #[arg(long, value_name = "FILE")]
    luna: Option<PathBuf>,
}

/// Prints one table for each size.
pub fn run(plan: &Plan) -> Result<()> {
    select_binary(plan.luna.clone())?;
    plan.gib.iter().try_for_each(|gib| measure_size(*gib, Duration::from_micros(plan.latency_us)))
}

/// Makes the clusters of this run use `luna`, or else the binary beside this program.
pub(crate) fn select_binary(luna: Option<PathBuf>) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "cannot create mounts; run this command as root");
    let luna = luna.or_else(product::default_binary).context("no `luna` binary in the directory of this program; use --luna FILE")?;
    luna_tests::select_luna_bin(luna.canonicalize().with_context(|| format!("cannot find {}", luna.display()))?)
}

/// The [`Shape::rewrites`] of an image with a week of history and a new snapshot.
pub fn week_of_rewrites(gib: u64) -> Vec<u64> {
    vec![7 * gib * GIB / PAGE_BYTES * DAILY_REWRITE_PERCENT / 100, 0]
}

fn measure_size(gib: u64, latency: Duration) -> Result<()> {
    let image_bytes = gib * GIB;
    let daily_pages = image_bytes / PAGE_BYTES * DAILY_REWRITE_PERCENT / 100;
    let rewrites = vec![6 * daily_pages, daily_pages, CHANGES, 0];
    let shape = Shape { volume_bytes: VOLUME_BYTES_PER_IMAGE_BYTE * image_bytes, image_bytes, rewrites, is_crowded: true };
    let volume = LargeVolume::generate(&shape)?;
    let cluster = &volume.cluster;
    let dir = &cluster.hosts[0].dir;
    let remount = || cluster.umount(0).and_then(|()| cluster.mount(0)).and_then(|()| wait_for_rest(dir));
    volume.meter.set_latency(latency);
    println!("\nAn image of {gib} GiB with {} extents, on a volume of {} GiB\n", volume.extents, shape.volume_bytes / GIB);
    println!("| operation | round trips | requests | CPU, ms | peak memory of the daemon, MiB |\n|---|---|---|---|---|");

    let fsck = || luna(&["fsck", "-n", &volume.meter.lun], &[]);
    row(&volume, "`luna fsck -n`", 1, fsck)?;
    row(&volume, "mount", 1, || cluster.mount(0))?;
    wait_for_rest(dir)?;
    let image = direct(&volume.image)?;
    row(&volume, "random read", READS, || read_pages(&image, READS, 1))?;
    row(&volume, "the same read again", READS, || read_pages(&image, READS, 1))?;
    drop(image);
    remount()?;
    row(&volume, "`luna diff`, per change", CHANGES, || luna(&["diff"], &[&volume.snapshot(1), &volume.snapshot(2)]))?;
    remount()?;
    row(&volume, "`luna disks`", 1, || luna(&["disks"], &[dir]))?;
    row(&volume, "`luna disks --snapshots`", 1, || luna(&["disks", "--snapshots"], &[dir]))?;
    remount()?;
    row(&volume, "copy-on-write of 256 KiB", LARGE_WRITES, || write_ranges(&direct(&volume.image)?, LARGE_WRITE_BYTES, LARGE_WRITES, 2))?;
    let image = direct(&volume.image)?;
    read_pages(&image, READS.max(volume.extents / EXTENTS_PER_WARMING_READ), 3)?;
    row(&volume, "the same with cached extents", LARGE_WRITES, || write_ranges(&image, LARGE_WRITE_BYTES, LARGE_WRITES, 4))?;
    drop(image);
    remount()?;
    row(&volume, "deleting the oldest snapshot, per page", daily_pages, || {
        std::fs::remove_file(volume.snapshot(0))?;
        wait_for_rest(dir)
    })?;
    cluster.umount(0)?;
    volume.meter.set_latency(Duration::ZERO);
    fsck()?;
    volume.cluster.discard();
    Ok(())
}

/// Runs a command without the time limit of the tests.
pub(crate) fn luna(words: &[&str], paths: &[&Path]) -> Result<()> {
    let output = Command::new(luna_tests::luna_bin()).args(words).args(paths).stdin(Stdio::null()).output()?;
    ensure!(output.status.success(), "luna {} failed: {}", words[0], String::from_utf8_lossy(&[output.stderr, output.stdout].concat()));
    Ok(())
}

/// Prints the cost of one of the `count` parts of `work`. The CPU time is that of the daemon and of Luna's commands.
fn row(volume: &LargeVolume, title: &str, count: u64, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let daemon = || volume.cluster.daemon_pid(0).ok().map(i32::cast_unsigned);
    let cpu_seconds = || cpu::own_seconds(daemon().as_slice()) + cpu::reaped_seconds(std::process::id());
    let cpu_before = cpu_seconds();
    volume.meter.reset();
    work().with_context(|| format!("cannot measure: {title}"))?;
    let traffic = volume.meter.traffic();
    let totals = [traffic.round_trips as f64, traffic.requests as f64, (cpu_seconds() - cpu_before) * 1000.0];
    let decimals = if count == 1 { 0 } else { 3 };
    let figures = totals.map(|total| format!("{:.decimals$}", total / count as f64)).join(" | ");
    println!("| {title} | {figures} | {} |", daemon().and_then(peak_mib).map_or_default(|mib| mib.to_string()));
    Ok(())
}

fn peak_mib(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kib: u64 = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?.split_whitespace().next()?.parse().ok()?;
    Some(kib >> 10)
}
