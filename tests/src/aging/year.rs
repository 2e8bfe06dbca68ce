//! A year of daily snapshots on a well-filled volume: what it does to the layout of the images, and what the snapshots cost by then.
//!
//! A day consists of a snapshot, the deletion of the oldest one, half of the writes, the daily defragmentation, and the other half.
//! Any failed write ends the measurement.

use super::{
    Autodefrag, BLOCK_BYTES, MIB,
    counters::wait_for_freed_space,
    used_bytes,
    volume::{Image, Volume},
    workload::{KEPT_SNAPSHOTS, Year},
};
use crate::{Result, proc::luna};
use anyhow::{Context, anyhow, ensure};
use rustix::fs::{FallocateFlags, fallocate};
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};

const MIGRATION_DAYS: usize = 30;

/// The state of the images and their file system after a [`Year`].
#[derive(Clone, Copy, Debug)]
pub struct YearFigures {
    /// LUN requests to read 1 MiB of an image in sequence.
    pub requests_per_mib: f64,
    /// The space beyond the data of the images, including all metadata, for each byte that the snapshots must keep.
    pub space_per_changed_byte: f64,
}

impl YearFigures {
    /// `used_bytes` has one value for each of the measured days.
    pub fn new(year: &Year, requests_per_mib: f64, used_bytes: &[u64]) -> Self {
        let ideal = year.ideal();
        let used = used_bytes.iter().sum::<u64>() as f64 / used_bytes.len() as f64;
        Self { requests_per_mib, space_per_changed_byte: (used - ideal.live_bytes as f64) / ideal.kept_bytes as f64 }
    }
}

/// Preallocates a file, so that the file system at `dir` has `bytes` left.
pub fn limit_capacity(dir: &Path, bytes: u64) -> Result {
    let space = rustix::fs::statvfs(dir)?;
    let excess = (space.f_bavail * space.f_frsize).checked_sub(bytes).context("the LUN is too small")? / MIB * MIB;
    if excess > 0 {
        fallocate(std::fs::File::create(dir.join("filler"))?, FallocateFlags::empty(), 0, excess)?;
    }
    Ok(())
}

/// Runs the workload on a new volume.
pub fn age_for_a_year(year: &Year, autodefrag: Autodefrag) -> Result<YearFigures> {
    let volume = Volume::with_capacity(year.capacity_bytes(), year.hosts, autodefrag)?;
    let dirs: Vec<PathBuf> = volume.cluster.hosts[..year.hosts].iter().map(|host| host.dir.clone()).collect();
    let empty_bytes = used_bytes(&volume.dir)?;
    let name = |guest: usize| format!("vm{guest}.raw");
    let mut images = (0..year.hosts).map(|guest| Image::thin(&dirs[guest], &name(guest), year.image_bytes)).collect::<Result<Vec<_>>>()?;
    images.iter().try_for_each(|image| image.write_ranges(&year.first_writes()))?;
    let writes: Vec<_> = (0..year.hosts).map(|guest| year.daily_writes(guest)).collect();
    let mut used = Vec::new();
    for day in 0..year.days {
        let dir = |guest: usize| &dirs[(guest + day / MIGRATION_DAYS) % year.hosts];
        if day.is_multiple_of(MIGRATION_DAYS) {
            images = (0..year.hosts).map(|guest| Image::open(dir(guest), &name(guest))).collect::<Result<_>>()?;
        }
        let live = |guest: usize| live_for_a_day(&images[guest], dir(guest), day, &writes[guest][day]);
        std::thread::scope(|scope| {
            let guests: Vec<_> = (0..year.hosts).map(|guest| scope.spawn(move || live(guest))).collect();
            guests.into_iter().try_for_each(|guest| guest.join().map_err(|_| anyhow!("a guest panicked"))?)
        })
        .with_context(|| format!("day {day}"))?;
        if year.measured_days().contains(&day) {
            used.push(used_bytes(&volume.dir)?.saturating_sub(empty_bytes));
        }
    }
    // The first pass may also read the extent tree.
    let requests = images.iter().map(|image| image.requests_per_mib().and_then(|_| image.requests_per_mib())).sum::<Result<f64>>()?;
    drop(images);
    volume.finish()?;
    Ok(YearFigures::new(year, requests / year.hosts as f64, &used))
}

fn live_for_a_day(image: &Image, dir: &Path, day: usize, writes: &[Range<u64>]) -> Result {
    image.snapshot(day)?;
    if let Some(expired) = day.checked_sub(KEPT_SNAPSHOTS) {
        image.delete_snapshot(expired)?;
        wait_for_freed_space(dir)?;
    }
    let (morning, evening) = writes.split_at(writes.len() / 2);
    image.write_ranges(morning)?;
    let changed: BTreeSet<u64> = writes.iter().cloned().flatten().collect();
    image.run_daily_pass(changed.len() as u64 * BLOCK_BYTES)?;
    image.write_ranges(evening)
}

/// Total length of the ranges that `luna diff` lists.
pub fn diff_bytes(snapshot: &Path, image: &Path) -> Result<u64> {
    let output = luna(&["diff".as_ref(), "--json".as_ref(), snapshot.as_os_str(), image.as_os_str()])?.ok("luna diff")?;
    let diff: serde_json::Value = serde_json::from_str(&output.out)?;
    let ranges = diff["ranges"].as_array().context("luna diff printed no ranges")?;
    ensure!(!ranges.is_empty(), "luna diff finds no change after a day of writes");
    ranges.iter().map(|range| range["length"].as_u64().context("luna diff printed a range without a length")).sum()
}
