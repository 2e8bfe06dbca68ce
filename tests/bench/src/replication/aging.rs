//! What replication has done to both sites: the figures of `luna-bench age` for memory and fragmentation, and whether the replica is exact.
//!
//! Invariant: as in `luna-bench age`, fragmentation is measured when the background work is complete.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use luna_tests::aging::{free_runs, long_run_share, requests_per_mib, wait_for_rest};
use luna_tests::luna_bin;

use super::images;
use super::lag::Outcome;
use super::plan::Plan;
use super::sender::{PIPE, Set};
use super::sites::{Site, Sites};
use super::table::{self, row, try_row};
use crate::{product, world};

/// Time for a daemon to return memory after the images are closed. A shorter run waits only as long as it ran.
const MAX_IDLE_SECONDS: u64 = 30;

pub(super) fn run(plan: &Plan, outcome: Outcome) -> anyhow::Result<()> {
    let Outcome { sites, sets, open_images } = outcome;
    table::header("Both sites after that run");
    memory_rows(&sites, "VmRSS", "while the source images are open", "at most 256 MiB");
    memory_rows(&sites, "VmHWM", "at its peak", "");
    for site in sites.both() {
        let share = wait_for_rest(site.dir()).and_then(|()| free_runs(&site.lun_file)).map(|runs| long_run_share(&runs));
        let figure = share.map(|share| format!("{:.1}%", share * 100.0));
        try_row(&format!("free space in runs of 1 MiB or more, {}", site.name), figure, "");
    }
    drop(open_images);
    let idle_seconds = plan.duration.min(MAX_IDLE_SECONDS);
    std::thread::sleep(Duration::from_secs(idle_seconds));
    memory_rows(&sites, "VmRSS", &format!("{idle_seconds} s after they are closed"), "at most 100 MiB");

    let originals: Vec<PathBuf> = sets.iter().flat_map(|set| set.images.clone()).collect();
    requests_row(&sites.source, "images", Ok(&originals), "");
    let replicas = sets.iter().map(send_last).collect::<anyhow::Result<Vec<_>>>()?.concat();
    let mut equal = 0;
    for (original, replica) in originals.iter().zip(&replicas) {
        equal += usize::from(images::are_equal(original, replica)?);
    }
    row("images that equal their last recovery point, byte for byte", equal, &originals.len().to_string());
    requests_row(&sites.target, "last recovery point", Ok(&replicas), "");

    let original = &originals[..1];
    requests_row(&sites.source, "an image after `luna defrag`", defragment(&original[0]).map(|()| original), "at most 2");
    let restored = [restore_first_image(&sites.target, &sets[0])?];
    requests_row(&sites.target, "a restored image", Ok(&restored), "");
    requests_row(&sites.target, "that image after `luna defrag`", defragment(&restored[0]).map(|()| &restored[..]), "at most 2");
    ensure!(equal == originals.len(), "{} replicas differ from their images", originals.len() - equal);
    ensure!(images::are_equal(&original[0], &restored[0])?, "the restored image differs from its source");
    Ok(())
}

fn memory_rows(sites: &Sites, field: &str, when: &str, goal: &str) {
    for site in sites.both() {
        let figure = product::memory_mib(site.mount.daemon, field).map(|mib| format!("{mib:.1} MiB"));
        try_row(&format!("memory of the {} daemon {when}", site.name), figure, goal);
    }
}

/// Sends a last recovery point. Returns its images on the target.
fn send_last(set: &Set) -> anyhow::Result<Vec<PathBuf>> {
    let name = set.send(PIPE)?.recovery_point.context("luna send names no recovery point")?;
    Ok(set.images.iter().map(|image| set.replica_of(image, &name)).collect())
}

fn requests_row(site: &Site, subject: &str, paths: anyhow::Result<&[PathBuf]>, goal: &str) {
    let figure = paths.and_then(|paths| {
        wait_for_rest(site.dir())?;
        let mut sum = 0.0;
        for path in paths {
            let file = images::open(path)?;
            // The first pass may also read the extent tree.
            images::read(path)?;
            sum += requests_per_mib(site.dir(), &file)?;
        }
        Ok(format!("{:.1}", sum / paths.len() as f64))
    });
    try_row(&format!("LUN requests to read 1 MiB in sequence, {}, {subject}", site.name), figure, goal);
}

fn defragment(image: &Path) -> anyhow::Result<()> {
    world::run(Command::new(luna_bin()).args(["defrag", "--rate", "0"]).arg(image)).map(drop)
}

/// Fails over to the target. Returns the first image of the set there.
fn restore_first_image(target: &Site, set: &Set) -> anyhow::Result<PathBuf> {
    world::run(Command::new(luna_bin()).args(["replica", "failover"]).arg(&set.target_dir))?;
    Ok(target.dir().join(set.images[0].file_name().unwrap_or_default()))
}
