//! A year of daily snapshots: what it does to the layout of an image and to the free space, and what snapshots and backups cost by then.

use super::{
    Autodefrag,
    free_space::{free_runs, long_run_share},
    used_bytes,
    volume::{Image, Volume},
    wait_for_rest,
    workload::{KEPT_SNAPSHOTS, Year},
};
use crate::{Result, proc::luna};
use anyhow::{Context, ensure};
use std::path::Path;

const IMAGE: &str = "vm.raw";

/// The state of an image and its file system after a [`Year`].
#[derive(Clone, Copy, Debug)]
pub struct YearFigures {
    /// LUN requests to read 1 MiB in sequence, before the first snapshot.
    pub new_requests_per_mib: f64,
    /// The same after the last day.
    pub aged_requests_per_mib: f64,
    /// The same after `luna defrag`; `None` if there is no such command.
    pub defragmented_requests_per_mib: Option<f64>,
    /// Share of the free space that is in runs of 1 MiB or more, from 0 to 1.
    pub long_run_share: f64,
    /// Space that is in use beyond the size of the image: the snapshots of the last week, and all metadata.
    pub snapshot_bytes: u64,
    /// Size of an incremental backup of the last day.
    pub diff_bytes: u64,
}

/// Runs the workload on a new volume.
pub fn age_for_a_year(year: &Year, autodefrag: Autodefrag) -> Result<YearFigures> {
    let volume = Volume::new(year.lun_bytes, autodefrag)?;
    let empty_bytes = used_bytes(&volume.dir)?;
    let image = Image::filled(&volume.dir, IMAGE, year.image_bytes)?;
    let new_requests_per_mib = image.requests_per_mib()?;
    for (day, blocks) in year.daily_blocks().iter().enumerate() {
        image.snapshot(day)?;
        if let Some(expired) = day.checked_sub(KEPT_SNAPSHOTS) {
            image.delete_snapshot(expired)?;
        }
        image.write_for_a_day(blocks)?;
    }
    wait_for_rest(&volume.dir)?;
    let snapshot_bytes = used_bytes(&volume.dir)?.saturating_sub(empty_bytes + year.image_bytes);
    let long_run_share = long_run_share(&free_runs(&volume.lun.file)?);
    let diff_bytes = diff_bytes(&image.snapshot_path(year.days - 1), &image.path)?;
    let aged_requests_per_mib = data_requests_per_mib(&image)?;
    let defragmented_requests_per_mib = defragment(&volume, &image)?;
    drop(image);
    volume.finish()?;
    Ok(YearFigures {
        new_requests_per_mib,
        aged_requests_per_mib,
        defragmented_requests_per_mib,
        long_run_share,
        snapshot_bytes,
        diff_bytes,
    })
}

/// Counts in a second pass, because the first one may also read the extent tree.
fn data_requests_per_mib(image: &Image) -> Result<f64> {
    image.requests_per_mib()?;
    image.requests_per_mib()
}

/// Runs `luna defrag` if the binary has it. Returns the requests per MiB afterwards.
fn defragment(volume: &Volume, image: &Image) -> Result<Option<f64>> {
    if luna(&["defrag", "--help"])?.code != 0 {
        return Ok(None);
    }
    luna(&["defrag".as_ref(), image.path.as_os_str()])?.ok("luna defrag")?;
    wait_for_rest(&volume.dir)?;
    data_requests_per_mib(image).map(Some)
}

/// Total length of the ranges that `luna diff` lists.
pub fn diff_bytes(snapshot: &Path, image: &Path) -> Result<u64> {
    let output = luna(&["diff".as_ref(), "--json".as_ref(), snapshot.as_os_str(), image.as_os_str()])?.ok("luna diff")?;
    let diff: serde_json::Value = serde_json::from_str(&output.out)?;
    let ranges = diff["ranges"].as_array().context("luna diff printed no ranges")?;
    ensure!(!ranges.is_empty(), "luna diff finds no change after a day of writes");
    ranges.iter().map(|range| range["length"].as_u64().context("luna diff printed a range without a length")).sum()
}
