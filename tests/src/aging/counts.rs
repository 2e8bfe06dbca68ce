//! What snapshots and many extents cost in discards, space, reads and transactions. None of these figures is a time.

use super::{
    Autodefrag, BLOCK_BYTES, GIB, MIB,
    counters::{Counters, MAX_WAIT},
    used_bytes,
    volume::{Image, Volume},
    wait_for_rest,
    workload::{Scattered, random_blocks},
};
use crate::{Result, tool, wait_until};
use anyhow::{Context, ensure};
use std::fs;

const IMAGE: &str = "vm.raw";
const LUN_BYTES: u64 = 64 * GIB;
/// Distance between the blocks of the image that is mapped. It leaves a hole after each, even if a write allocates 1 MiB.
const MAP_STRIDE_BYTES: u64 = 4 * MIB;

/// Discards for each copy-on-write: those that the writes, the next snapshot and the deletion of the older snapshots cause together.
pub fn discards_per_write(workload: &Scattered) -> Result<f64> {
    let volume = Volume::new(LUN_BYTES, Autodefrag::Default)?;
    let at_start = volume.lun.discards()?;
    let image = Image::aged(&volume.dir, IMAGE, workload)?;
    image.snapshot(workload.days)?;
    let after_deletion = discards_after(&volume, || (0..workload.days).try_for_each(|day| image.delete_snapshot(day)))?;

    // A volume that never discards anything must not get the best figure.
    image.delete_snapshot(workload.days)?;
    let path = image.path.clone();
    drop(image);
    fs::remove_file(path)?;
    wait_until("discards for the deleted image", MAX_WAIT, || volume.lun.discards().is_ok_and(|now| now > after_deletion))?;
    volume.finish()?;
    Ok((after_deletion - at_start) as f64 / workload.writes() as f64)
}

/// Runs `delete`, and waits until the space is free and discarded. Returns the LUN's count of discards.
fn discards_after(volume: &Volume, delete: impl FnOnce() -> Result) -> Result<u64> {
    wait_for_rest(&volume.dir)?;
    let used_before = used_bytes(&volume.dir)?;
    delete()?;
    wait_until("freeing the snapshots", MAX_WAIT, || used_bytes(&volume.dir).is_ok_and(|used| used < used_before))?;
    // The count must also have stopped growing.
    loop {
        let discards = volume.lun.discards()?;
        wait_for_rest(&volume.dir)?;
        if volume.lun.discards()? == discards {
            return Ok(discards);
        }
    }
}

/// Space that a thin image and its snapshots use, if a snapshot follows the writes of each day.
pub fn thin_space_bytes(workload: &Scattered) -> Result<u64> {
    let volume = Volume::new(LUN_BYTES, Autodefrag::Default)?;
    let empty_bytes = used_bytes(&volume.dir)?;
    let image = Image::thin(&volume.dir, IMAGE, workload.image_bytes)?;
    for (day, blocks) in workload.daily_blocks().iter().enumerate() {
        image.write_for_a_day(blocks)?;
        image.snapshot(day)?;
    }
    wait_for_rest(&volume.dir)?;
    let bytes = used_bytes(&volume.dir)?.saturating_sub(empty_bytes);
    drop(image);
    volume.finish()?;
    Ok(bytes)
}

/// LUN reads beyond the data itself, for each of `reads` random reads that follow a snapshot of a fragmented image in use.
pub fn tree_reads_per_io(workload: &Scattered, reads: usize) -> Result<f64> {
    let volume = Volume::new(LUN_BYTES, Autodefrag::Off)?;
    let image = Image::aged(&volume.dir, IMAGE, workload)?;
    // The snapshot must find the whole extent map cached and clean, as it is on a host whose VM has been running for a while.
    image.requests_per_mib()?;
    wait_for_rest(&volume.dir)?;
    image.snapshot(workload.days)?;
    let before = Counters::of(&volume.dir)?;
    image.read(&random_blocks(workload.image_bytes, reads, workload.seed))?;
    let lun_reads = Counters::of(&volume.dir)?.lun_reads - before.lun_reads;
    let tree_reads =
        lun_reads.checked_sub(reads as u64).with_context(|| format!("{reads} direct reads caused only {lun_reads} LUN reads"))?;
    drop(image);
    volume.finish()?;
    Ok(tree_reads as f64 / reads as f64)
}

/// What a host does while `qemu-img map` walks an image with SEEK_DATA and SEEK_HOLE.
#[derive(Clone, Copy, Debug)]
pub struct MapWork {
    /// Metadata transactions, each of which searches the extent tree.
    pub transactions: u64,
    /// Reads of the LUN. Each covers several nodes of the tree, unless the LUN has just been too fast for read-ahead to pay.
    pub lun_reads: u64,
    /// Distinct metadata blocks that were read.
    pub loaded_blocks: u64,
    /// The same, counting each time that a block was read.
    pub blocks_read: u64,
}

/// Writes `extents` separate blocks to a thin image, and maps the image on another host.
pub fn map_work(extents: usize, seed: u64) -> Result<MapWork> {
    let image_bytes = extents as u64 * MAP_STRIDE_BYTES;
    let volume = Volume::new(LUN_BYTES.max(image_bytes), Autodefrag::Off)?;
    let in_stride = random_blocks(MIB, extents, seed);
    let blocks: Vec<u64> = (0..).zip(in_stride).map(|(n, block)| n * (MAP_STRIDE_BYTES / BLOCK_BYTES) + block).collect();
    Image::thin(&volume.dir, IMAGE, image_bytes)?.write(&blocks)?;

    let second = volume.mount_second_host()?;
    // The counters include the background work with which a mount begins.
    wait_for_rest(&second)?;
    let path = second.join(IMAGE);
    // The lookup is not part of the walk.
    fs::metadata(&path)?;
    let before = Counters::of(&second)?;
    let map = tool("qemu-img", &["map", "-f", "raw", "--output=json", &path.display().to_string()])?;
    let after = Counters::of(&second)?;
    let data_ranges = map.matches("\"data\": true").count();
    ensure!(data_ranges == extents, "qemu-img map found {data_ranges} ranges of data instead of {extents}");
    volume.finish()?;
    Ok(MapWork {
        transactions: after.transactions - before.transactions,
        lun_reads: after.lun_reads - before.lun_reads,
        blocks_read: after.blocks_read - before.blocks_read,
        loaded_blocks: after.cached_blocks.saturating_sub(before.cached_blocks),
    })
}
