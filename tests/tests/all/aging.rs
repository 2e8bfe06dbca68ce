//! Daily snapshots must not make a volume slow or wasteful. These tests run the workloads of `luna-bench age` at a small size, and assert counts.

use anyhow::ensure;
use luna_tests::{
    Result,
    aging::{
        self, Autodefrag, BLOCK_BYTES, MIB,
        workload::{Pattern, Scattered, Year},
    },
    have,
};
use std::{collections::BTreeSet, fs::File};

const SEED: u64 = 1;
const QCOW2_CLUSTER_BYTES: u64 = 64 << 10;

fn has_loop_devices() -> bool {
    let is_usable = File::options().write(true).open("/dev/loop-control").is_ok();
    if !is_usable {
        luna_prerequisite::missing("a loop device", luna_prerequisite::RUN_AS_ROOT);
    }
    is_usable
}

#[test]
fn copy_on_write_causes_almost_no_discards() -> Result {
    if !has_loop_devices() {
        return Ok(());
    }
    let discards = aging::discards_per_write(&Scattered { image_bytes: 16 * MIB, days: 1, writes_per_day: 2000, seed: SEED })?;
    println!("{discards} discards per copy-on-write");
    ensure!(discards < 0.01, "{discards} discards per copy-on-write");
    Ok(())
}

#[test]
fn daily_snapshots_on_a_well_filled_volume_cost_little_space_and_few_reads() -> Result {
    if !has_loop_devices() {
        return Ok(());
    }
    let year = Year { pattern: Pattern::Uniform, full_percent: 70, hosts: 1, is_thin: false, image_bytes: 80 * MIB, days: 20, seed: SEED };
    let figures = aging::age_for_a_year(&year, Autodefrag::Default)?;
    println!("{figures:?}");
    // Without defragmentation, these 20 days leave 85 requests per MiB.
    ensure!((1.0..=45.0).contains(&figures.requests_per_mib), "the image is fragmented: {figures:?}");
    ensure!(figures.space_per_changed_byte <= 3.0, "the snapshots are too large: {figures:?}");
    Ok(())
}

#[test]
fn a_thin_image_with_snapshots_needs_no_more_space_than_qcow2() -> Result {
    if !has_loop_devices() {
        return Ok(());
    }
    // The first snapshot frees so many allocations that some of its steps have to wait.
    let workload = Scattered { image_bytes: 1024 * MIB, days: 2, writes_per_day: 1000, seed: SEED };
    // After each snapshot, qcow2 allocates a new cluster for every cluster that is written.
    let clusters = |blocks: &Vec<u64>| blocks.iter().map(|block| block * BLOCK_BYTES / QCOW2_CLUSTER_BYTES).collect::<BTreeSet<_>>().len();
    let qcow2_bytes = workload.daily_blocks().iter().map(clusters).sum::<usize>() as u64 * QCOW2_CLUSTER_BYTES;
    let bytes = aging::thin_space_bytes(&workload)?;
    println!("{bytes} bytes; qcow2 needs {qcow2_bytes}");
    ensure!(bytes >= workload.writes() as u64 * BLOCK_BYTES, "{bytes} bytes cannot hold what was written");
    ensure!(bytes <= qcow2_bytes, "the image and its snapshots use {bytes} bytes, but qcow2 needs only {qcow2_bytes}");
    Ok(())
}

#[test]
fn a_snapshot_keeps_the_extent_map_in_memory() -> Result {
    if !has_loop_devices() {
        return Ok(());
    }
    let tree_reads = aging::tree_reads_per_io(&Scattered { image_bytes: 16 * MIB, days: 1, writes_per_day: 1000, seed: SEED }, 200)?;
    ensure!(tree_reads == 0.0, "{tree_reads} reads of the extent tree per I/O after a snapshot");
    Ok(())
}

#[test]
fn the_work_of_seeking_data_and_holes_grows_linearly() -> Result {
    if !has_loop_devices() {
        return Ok(());
    }
    if !have("qemu-img") {
        luna_prerequisite::missing("qemu-img", "install qemu-utils");
        return Ok(());
    }
    let small = aging::map_work(300, SEED)?;
    let large = aging::map_work(3000, SEED)?;
    println!("{small:?} for 300 extents, {large:?} for 3,000");
    ensure!(large.transactions <= 12 * small.transactions, "ten times the extents: {large:?} instead of {small:?}");
    // Read-ahead depends on the latency of the LUN, so the reads of two walks cannot be compared with each other.
    for work in [small, large] {
        let is_read_once = work.blocks_read == work.loaded_blocks && (1..=work.blocks_read).contains(&work.lun_reads);
        ensure!(is_read_once, "the walk must read each block of the tree once: {work:?}");
    }
    Ok(())
}
