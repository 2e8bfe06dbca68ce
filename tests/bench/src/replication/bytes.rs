//! The bytes that an incremental export reads from the LUN, and that replication puts on the link, relative to `luna diff`.
//!
//! Invariant: the export and the transfer cover the same changes as the diff, because nothing writes to the image between them.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::Context;
use luna_tests::aging::workload::Scattered;
use luna_tests::aging::{BLOCK_BYTES, MIB, diff_bytes, wait_for_rest};
use luna_tests::io::{Aligned, direct};
use luna_tests::luna_bin;

use super::images::{self, snapshot_path};
use super::plan::Plan;
use super::sender::{PIPE, Set};
use super::sites::{Site, Sites};
use super::table::{self, mib, row, try_row};
use crate::versions::Host;
use crate::world;

const IMAGE: &str = "vm.raw";
const GOAL: &str = "at most 1.05";

/// One way of changing the image between two snapshots.
struct Change {
    /// Also the name of the snapshot that follows it.
    name: &'static str,
    /// Writes to the image of the given size, and returns the number of bytes.
    write: fn(&Path, u64) -> anyhow::Result<u64>,
}

const CHANGES: [Change; 2] = [Change { name: "scattered", write: write_scattered }, Change { name: "sequential", write: write_sequential }];

pub(super) fn run(plan: &Plan) -> anyhow::Result<()> {
    let image_bytes = plan.copy_bytes();
    let sites = Sites::with_scratch_space(plan, 3 * image_bytes, 2 * image_bytes)?;
    let source = &sites.source;
    let luna = luna_bin();
    let host = Host { luna: &luna, dir: source.dir() };
    let image = source.dir().join(IMAGE);
    let set = Set::new(source.dir(), sites.target.dir(), "replica", vec![image.clone()]);
    let mut base = "full";
    images::write(&image, image_bytes)?;
    host.snapshot(IMAGE, base)?;
    table::header(&format!("Bytes of a backup and of a recovery point, for an image of {}", mib(image_bytes)));
    let full = lun_reads(source, || export(&sites, &image, base, None));
    try_row("LUN reads of a full `luna export`, relative to the image", full.map(|(bytes, ())| relative(bytes, image_bytes)), GOAL);
    set.send(PIPE)?;

    for Change { name, write } in CHANGES {
        plan.ensure_not_interrupted()?;
        let written_bytes = write(&image, image_bytes)?;
        host.snapshot(IMAGE, name)?;
        let diff_bytes = diff_bytes(&snapshot_path(&image, base), &snapshot_path(&image, name))?;
        row(&format!("`luna diff` after {} of {name} writes", mib(written_bytes)), mib(diff_bytes), "");
        let reads = lun_reads(source, || export(&sites, &image, name, Some(base)));
        try_row("LUN reads of `luna export --since`, relative to that", reads.map(|(bytes, ())| relative(bytes, diff_bytes)), "");
        let (read_bytes, round) = lun_reads(source, || set.send(PIPE))?;
        row("bytes on the link, likewise", relative(round.sent_bytes.context("luna send reports no sent_bytes")?, diff_bytes), GOAL);
        row("LUN reads of `luna send`, likewise", relative(read_bytes, diff_bytes), "");
        base = name;
    }
    Ok(())
}

fn relative(bytes: u64, reference_bytes: u64) -> String {
    format!("{:.3} ({})", bytes as f64 / reference_bytes as f64, mib(bytes))
}

/// Overwrites 1% of the blocks, as on a day of `luna-bench age`.
fn write_scattered(image: &Path, image_bytes: u64) -> anyhow::Result<u64> {
    let writes = image_bytes / BLOCK_BYTES / 100;
    let blocks = Scattered { image_bytes, days: 1, writes_per_day: writes as usize, seed: 1 }.daily_blocks().concat();
    let file = direct(image)?;
    let data = Aligned::pattern(BLOCK_BYTES as usize, 1);
    blocks.iter().try_for_each(|block| file.write_all_at(data.bytes(), block * BLOCK_BYTES))?;
    file.sync_data()?;
    Ok(writes * BLOCK_BYTES)
}

/// Overwrites the first eighth of the image.
fn write_sequential(image: &Path, image_bytes: u64) -> anyhow::Result<u64> {
    let bytes = image_bytes / 8 / MIB * MIB;
    images::write(image, bytes)?;
    Ok(bytes)
}

fn export(sites: &Sites, image: &Path, snapshot: &str, base: Option<&str>) -> anyhow::Result<()> {
    let backup = |snapshot: &str| -> PathBuf { sites.world.dir.join(format!("{snapshot}.qcow2")) };
    let mut command = Command::new(luna_bin());
    command.arg("export").arg(snapshot_path(image, snapshot)).arg(backup(snapshot));
    if let Some(base) = base {
        command.arg("--since").arg(snapshot_path(image, base)).arg("--backing").arg(backup(base));
    }
    world::run(&mut command).map(drop)
}

/// Runs `action`. Returns the bytes that it made the site read from its LUN, and its result.
fn lun_reads<T>(site: &Site, action: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<(u64, T)> {
    wait_for_rest(site.dir())?;
    let start = Instant::now();
    let before = site.lun_read_bytes()?;
    let result = action()?;
    let during = site.lun_read_bytes()? - before;
    let time = start.elapsed();
    // An idle mount reads heartbeats, which are not the action's.
    wait_for_rest(site.dir())?;
    let before = site.lun_read_bytes()?;
    std::thread::sleep(time);
    let idle = site.lun_read_bytes()? - before;
    Ok((during.saturating_sub(idle), result))
}
