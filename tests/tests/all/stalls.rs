//! What guests, QEMU and Proxmox VE do must not stall a disk. The tests count round trips in series, on a LUN so slow that other delays vanish.

use crate::large::mounted;
use anyhow::ensure;
use luna_tests::Result;
use luna_tests::aging::{GIB, wait_for_rest};
use luna_tests::io::{Aligned, direct};
use luna_tests::large::LargeVolume;
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

const LATENCY: Duration = Duration::from_millis(50);
const WRITERS: u64 = 8;
const WRITES_EACH: u64 = 8;
/// A partition that begins at sector 63 has this offset within a block.
const SKEW_BYTES: u64 = 3584;

fn round_trips(volume: &LargeVolume, action: impl FnOnce() -> Result) -> Result<u64> {
    wait_for_rest(&volume.cluster.hosts[0].dir)?;
    volume.meter.set_latency(LATENCY);
    volume.meter.reset();
    let result = action();
    let round_trips = volume.meter.traffic().round_trips;
    volume.meter.set_latency(Duration::ZERO);
    result.map(|()| round_trips)
}

/// Each writer writes its share of adjacent ranges, in an order that keeps them apart.
fn write_unaligned(image: &File, start: u64, bytes: u64) -> Result {
    let write_share = |writer: u64| {
        let data = Aligned::pattern(bytes as usize, writer);
        (0..WRITES_EACH).try_for_each(|n| image.write_all_at(data.bytes(), start + SKEW_BYTES + (writer * WRITES_EACH + n) * bytes))
    };
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS).map(|writer| scope.spawn(move || write_share(writer))).collect();
        writers.into_iter().try_for_each(|writer| Ok(writer.join().expect("no panic")?))
    })
}

#[test]
fn unaligned_writes_run_in_parallel() -> Result {
    let volume = mounted(4, 1, &[0, 0], false)?;
    let image = direct(&volume.image)?;
    let block = Aligned::pattern(4096, 1);
    // In descending order, no two of these blocks follow each other on the LUN.
    (0..=WRITERS * WRITES_EACH * 8).rev().try_for_each(|n| image.write_all_at(block.bytes(), n * 4096))?;
    let overwrites = round_trips(&volume, || write_unaligned(&image, 0, 32 << 10))?;
    ensure!(overwrites <= 2 * WRITES_EACH, "{overwrites} round trips for {WRITES_EACH} overwrites of a fragmented range");
    let first_writes = round_trips(&volume, || write_unaligned(&image, 64 << 20, 4096))?;
    ensure!(first_writes <= 4 * WRITES_EACH, "{first_writes} round trips for {WRITES_EACH} first writes after a snapshot");
    let discard = round_trips(&volume, || {
        Ok(fallocate(&image, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, (65 << 20) + SKEW_BYTES, 65536)?)
    })?;
    ensure!(discard <= 4, "{discard} round trips for a discard after a snapshot");
    drop(image);
    volume.cluster.finish()
}

#[test]
fn seeking_a_hole_in_an_aged_image_keeps_its_writers_waiting_only_briefly() -> Result {
    // The tree has about 3,000 leaves.
    let volume = mounted(64, 16, &[200_000], false)?;
    let image = direct(&volume.image)?;
    let seeking = round_trips(&volume, || {
        ensure!(seek(&image, SeekFrom::Hole(0))? == 16 * GIB, "data was reported as a hole");
        Ok(())
    })?;
    ensure!(seeking <= 60, "{seeking} round trips");
    drop(image);
    volume.cluster.finish()
}

#[test]
fn a_large_discard_reads_the_extent_tree_ahead() -> Result {
    let volume = mounted(8, 2, &[30_000, 0], false)?;
    let image = direct(&volume.image)?;
    let discard = round_trips(&volume, || Ok(fallocate(&image, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, 2 * GIB)?))?;
    let leaves = volume.meter.traffic().node_reads.max(volume.extents / 168);
    ensure!(discard <= leaves / 3, "{discard} round trips for at least {leaves} leaves");
    drop(image);
    volume.cluster.finish()
}

#[test]
fn the_flushes_of_a_database_need_no_round_trip() -> Result {
    let volume = mounted(4, 1, &[0], false)?;
    let image = direct(&volume.image)?;
    volume.cluster.luna(&["snapshot", &volume.image.to_string_lossy(), "--name", "old"])?.ok("snapshot")?;
    let record = Aligned::pattern(4096, 1);
    let mut instant_flushes = 0;
    round_trips(&volume, || {
        for n in 0..24 {
            image.write_all_at(record.bytes(), n * 4096)?;
            let before = volume.meter.traffic().requests;
            image.sync_data()?;
            instant_flushes += u32::from(volume.meter.traffic().requests == before);
        }
        Ok(())
    })?;
    // The first flushes show the pattern, and later ones may meet background work.
    ensure!(instant_flushes >= 16, "{instant_flushes} of 24 flushes sent no request");
    drop(image);
    volume.cluster.finish()
}

#[test]
fn listing_a_storage_with_a_directory_for_each_vm_reads_ahead() -> Result {
    let volume = mounted(4, 1, &[0], false)?;
    let images = volume.cluster.path(0, "images");
    for vm in 100..200 {
        fs::create_dir_all(images.join(vm.to_string()))?;
        File::create(images.join(format!("{vm}/vm-{vm}-disk-0.raw")))?;
    }
    volume.cluster.umount(0)?;
    volume.cluster.mount(0)?;
    let listing = round_trips(&volume, || {
        // Proxmox VE expands a glob first, and examines the files afterwards.
        let mut disks = Vec::new();
        for vm in fs::read_dir(&images)? {
            disks.extend(fs::read_dir(vm?.path())?);
        }
        disks.into_iter().try_for_each(|disk| Ok(fs::metadata(disk?.path()).map(drop)?))
    })?;
    ensure!(listing <= 50, "{listing} round trips for 100 VMs");
    volume.cluster.finish()
}
