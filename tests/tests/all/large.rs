//! Large volumes and old images, generated as for `luna-bench large`. The tests assert counts.

use anyhow::{Context, ensure};
use luna_tests::aging::{GIB, wait_for_rest};
use luna_tests::io::direct;
use luna_tests::large::{LargeVolume, Shape, read_pages, write_ranges};
use luna_tests::{Cluster, Result, Setup, luna_bin, wait_until};
use std::process::{Command, Stdio};
use std::time::Duration;

pub(crate) fn mounted(volume_gib: u64, image_gib: u64, rewrites: &[u64], is_crowded: bool) -> Result<LargeVolume> {
    let shape = Shape { volume_bytes: volume_gib * GIB, image_bytes: image_gib * GIB, rewrites: rewrites.to_vec(), is_crowded };
    let volume = LargeVolume::generate(&shape)?;
    volume.cluster.mount(0)?;
    Ok(volume)
}

#[test]
fn a_generated_volume_is_clean_and_stays_so_when_luna_changes_it() -> Result {
    let volume = mounted(4, 1, &[20_000, 500, 500, 50], true)?;
    volume.cluster.umount(0)?;
    volume.cluster.fsck()?;
    volume.cluster.mount(0)?;
    write_ranges(&direct(&volume.image)?, 64 << 10, 50, 1)?;
    [1, 0].into_iter().try_for_each(|number| std::fs::remove_file(volume.snapshot(number)))?;
    wait_for_rest(&volume.cluster.hosts[0].dir)?;
    volume.cluster.finish()
}

#[test]
fn the_extent_map_of_an_old_image_is_compact_and_read_once() -> Result {
    let volume = mounted(4, 1, &[10_000, 0], false)?;
    let image = direct(&volume.image)?;
    read_pages(&image, 2000, 1)?;
    volume.meter.reset();
    read_pages(&image, 2000, 1)?;
    let traffic = volume.meter.traffic();
    ensure!(traffic.node_reads == 0 && traffic.data_reads >= 2000, "{traffic:?}");
    let counters = &volume.cluster.status(0)?["counters"];
    let counter = |name: &str| counters[name].as_u64().with_context(|| format!("no {name} in {counters}"));
    ensure!((16..=20).contains(&(counter("cache_extent_bytes")? / volume.extents)), "{} extents: {counters}", volume.extents);
    ensure!((100..200).contains(&counter("cache_misses")?) && counter("cache_evictions")? == 0, "{counters}");
    drop(image);
    volume.cluster.finish()
}

#[test]
fn a_cold_image_loads_several_leaves_with_each_miss() -> Result {
    // The tree has about 1,500 leaves.
    let volume = mounted(16, 8, &[100_000], false)?;
    volume.meter.set_latency(Duration::from_millis(2));
    read_pages(&direct(&volume.image)?, 4000, 1)?;
    let counters = &volume.cluster.status(0)?["counters"];
    ensure!(counters["cache_misses"].as_u64().is_some_and(|misses| (100..700).contains(&misses)), "{counters}");
    volume.cluster.finish()
}

#[test]
fn long_writes_on_a_crowded_volume_read_few_bitmaps_at_any_size() -> Result {
    for gib in [12, 120] {
        let volume = mounted(gib, 1, &[0, 0], true)?;
        volume.meter.reset();
        write_ranges(&direct(&volume.image)?, 256 << 10, 50, 1)?;
        let traffic = volume.meter.traffic();
        // Eight writers may each read the same group.
        ensure!((1..100).contains(&traffic.bitmap_reads), "at {gib} GiB: {traffic:?}");
        volume.cluster.finish()?;
    }
    Ok(())
}

#[test]
fn a_diff_reads_changed_leaves_together() -> Result {
    let volume = mounted(8, 4, &[30_000, 300, 0], false)?;
    volume.meter.set_latency(Duration::from_millis(20));
    volume.meter.reset();
    volume.cluster.luna(&["diff".into(), volume.snapshot(0), volume.snapshot(1)])?.ok("diff")?;
    let traffic = volume.meter.traffic();
    volume.meter.set_latency(Duration::ZERO);
    ensure!(traffic.round_trips < 90, "for 300 changes: {traffic:?}");
    volume.cluster.finish()
}

#[test]
fn freeing_a_snapshot_shows_in_status_and_continues_after_an_unmount() -> Result {
    let volume = mounted(128, 64, &[0, 40_000, 0], false)?;
    let cluster = &volume.cluster;
    let dir = &cluster.hosts[0].dir;
    let free_blocks = || rustix::fs::statvfs(dir).map_or(0, |space| space.f_bfree);
    let expected_blocks = free_blocks() + 4 * 39_500;
    volume.meter.set_latency(Duration::from_millis(100));
    std::fs::remove_file(volume.snapshot(0))?;
    let is_shown = || {
        cluster.luna(&["status", &dir.to_string_lossy()]).is_ok_and(|output| output.out.contains("1 file is still to be freed (about 6"))
    };
    wait_until("status shows the backlog", Duration::from_secs(100), is_shown)?;
    cluster.umount(0)?;
    volume.meter.set_latency(Duration::from_millis(2));
    cluster.fsck()?;
    volume.meter.reset();
    cluster.mount(0)?;
    wait_until("the space is free", Duration::from_secs(200), || free_blocks() >= expected_blocks)?;
    let traffic = volume.meter.traffic();
    ensure!(traffic.round_trips < 40_000 / 20, "{traffic:?}");
    wait_for_rest(dir)?;
    volume.cluster.finish()
}

#[test]
fn df_is_right_as_soon_as_a_slow_lun_is_mounted() -> Result {
    let volume = mounted(2048, 1, &[0], false)?;
    volume.cluster.umount(0)?;
    volume.meter.set_latency(Duration::from_millis(60));
    volume.cluster.mount(0)?;
    let space = rustix::fs::statvfs(&volume.cluster.hosts[0].dir)?;
    volume.meter.set_latency(Duration::ZERO);
    ensure!(space.f_bfree > space.f_blocks / 1000 * 999, "{} of {} blocks are free", space.f_bfree, space.f_blocks);
    volume.cluster.finish()
}

#[test]
fn a_first_copy_reads_data_long_before_it_has_read_the_whole_tree() -> Result {
    // The tree has about 1,500 leaves.
    let volume = mounted(16, 8, &[100_000], false)?;
    let target = Cluster::with("large-target", Setup { hosts: 1, ..Setup::default() })?;
    volume.meter.set_latency(Duration::from_millis(10));
    volume.meter.reset();
    let mut send = Command::new(luna_bin());
    send.arg("send").arg(&volume.image).arg("--to").arg(target.path(0, "replica")).arg("--dir").arg(volume.cluster.path(0, "replica"));
    let mut sender = send.arg("--via").arg(format!("{} receive", luna_bin().display())).stderr(Stdio::piped()).spawn()?;
    let started = wait_until("the copy reads data", Duration::from_secs(100), || volume.meter.traffic().data_reads >= 100);
    let traffic = volume.meter.traffic();
    sender.kill()?;
    let output = sender.wait_with_output()?;
    started.with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?;
    ensure!(traffic.node_reads < 500, "{traffic:?}");
    volume.meter.set_latency(Duration::ZERO);
    target.discard();
    volume.cluster.finish()
}

#[test]
fn an_export_reads_each_byte_of_an_image_whose_data_is_listed_in_several_pages() -> Result {
    let shape = Shape { volume_bytes: 2 * GIB, image_bytes: GIB / 4, rewrites: vec![10_000, 0], is_crowded: false };
    let volume = LargeVolume::generate(&shape)?;
    ensure!(volume.extents > 10_000, "{} extents fit one page", volume.extents);
    volume.cluster.mount(0)?;
    let arguments = ["export".into(), "--json".into(), volume.snapshot(0), volume.cluster.dir.join("copy.qcow2")];
    let report: serde_json::Value = serde_json::from_str(&volume.cluster.luna(&arguments)?.ok("export")?.out)?;
    ensure!(report["read_bytes"] == shape.image_bytes, "{report}");
    volume.cluster.finish()
}

#[test]
fn space_that_cannot_be_counted_during_a_deletion_is_shown_as_unknown() -> Result {
    let volume = mounted(4, 1, &[0, 30_000, 10], false)?;
    let dir = &volume.cluster.hosts[0].dir;
    let exclusive = || -> Result<serde_json::Value> {
        let output = volume.cluster.luna(&["disks", "--snapshots", "--json", &dir.display().to_string()])?.ok("disks")?;
        let report: serde_json::Value = serde_json::from_str(&output.out)?;
        report.pointer("/snapshots/0/exclusive").cloned().with_context(|| format!("no snapshot in {report}"))
    };
    volume.meter.set_latency(Duration::from_millis(200));
    volume.meter.reset();
    std::fs::remove_file(volume.snapshot(0))?;
    wait_until("the deletion has begun", Duration::from_secs(100), || volume.meter.traffic().round_trips > 15)?;
    let during = exclusive()?;
    volume.meter.set_latency(Duration::ZERO);
    ensure!(during.is_null(), "a snapshot with ten pages of its own has {during} bytes");
    wait_for_rest(dir)?;
    let afterwards = exclusive()?;
    ensure!(afterwards.as_u64().is_some_and(|bytes| bytes < 1 << 20), "{afterwards}");
    volume.cluster.finish()
}

#[test]
fn fsck_reads_a_leaf_once_however_many_snapshots_share_it() -> Result {
    let node_reads = |rewrites: &[u64]| -> Result<u64> {
        let volume =
            LargeVolume::generate(&Shape { volume_bytes: 4 * GIB, image_bytes: GIB, rewrites: rewrites.to_vec(), is_crowded: false })?;
        volume.cluster.luna(&["fsck", "-n", &volume.meter.lun])?.ok("fsck")?;
        let reads = volume.meter.traffic().node_reads;
        volume.cluster.discard();
        Ok(reads)
    };
    let few = node_reads(&[10_000, 0])?;
    let many = node_reads(&[10_000, 0, 0, 0, 0, 0, 0, 0])?;
    ensure!(few > 0 && many == few, "{few} reads with one snapshot, and {many} with seven");
    Ok(())
}

#[test]
fn a_diff_of_sparse_changes_reads_the_leaves_of_several_parents_together() -> Result {
    let volume = mounted(64, 32, &[400_000, 60, 0], false)?;
    volume.meter.set_latency(Duration::from_millis(20));
    volume.meter.reset();
    volume.cluster.luna(&["diff".into(), volume.snapshot(0), volume.snapshot(1)])?.ok("diff")?;
    let traffic = volume.meter.traffic();
    volume.meter.set_latency(Duration::ZERO);
    ensure!(traffic.round_trips < 27, "for 60 changes: {traffic:?}");
    volume.cluster.umount(0)?;
    volume.cluster.discard();
    Ok(())
}

#[test]
fn the_daemon_sums_up_a_chain_of_snapshots_like_the_client() -> Result {
    let volume = mounted(4, 1, &[0, 2000, 50, 2000], false)?;
    let dir = volume.cluster.hosts[0].dir.display().to_string();
    let disks = || Ok::<_, anyhow::Error>(volume.cluster.luna(&["disks", &dir])?.ok("disks")?.out);
    let mut reply = [0; 256];
    let len = rustix::fs::getxattr(&volume.image, "user.luna.space:0:self:chain:quick", &mut reply)?;
    let chain: serde_json::Value = serde_json::from_slice(&reply[..len])?;
    let each: serde_json::Value = serde_json::from_str(&volume.cluster.luna(&["disks", "--json", &dir])?.ok("disks")?.out)?;
    let bytes = chain["freed_blocks"].as_u64().context("no total")? * luna_format::BLOCK_U64;
    ensure!(each["disks"][0]["snapshots_reclaimable"] == bytes, "{chain} differs from {each}");
    let table = disks()?;
    ensure!(table.contains(&format!(" 3: {:.1} MiB", bytes as f64 / f64::from(1 << 20))), "{table}");
    let with_image = chain["blocks_with_image"].as_u64().context("no total with the image")? * luna_format::BLOCK_U64;
    ensure!(each["disks"][0]["reclaimable"] == with_image, "{chain} differs from {each}");
    // The names no longer match the chain.
    std::fs::rename(volume.snapshot(1), volume.cluster.path(0, "renamed"))?;
    std::fs::File::create_new(volume.snapshot(1))?.set_len(GIB)?;
    let table = disks()?;
    ensure!(table.contains(" 2: ") && table.contains("image.raw@1"), "{table}");
    volume.cluster.finish()
}

#[test]
fn space_reports_read_a_long_deadlist_at_most_once() -> Result {
    // Each deadlist has about 100 blocks.
    let volume = mounted(8, 2, &[0, 25_000, 25_000, 25_000], false)?;
    let dir = volume.cluster.hosts[0].dir.display().to_string();
    let image = volume.image.display().to_string();
    let snapshots = [0, 1, 2].map(|number| volume.snapshot(number).display().to_string());
    let run = |arguments: &[&str], max_requests: u64| -> Result<serde_json::Value> {
        volume.meter.reset();
        let output = volume.cluster.luna(arguments)?.ok(arguments[0])?;
        let traffic = volume.meter.traffic();
        ensure!(traffic.requests <= max_requests, "{arguments:?}: {traffic:?}");
        Ok(serde_json::from_str(&output.out).unwrap_or_default())
    };
    wait_for_rest(dir.as_ref())?;
    run(&["disks", &dir], 20)?;
    let quick = run(&["disks", "--json", &dir], 250)?["disks"][0]["snapshots_reclaimable"].as_u64().context("no total")?;
    let total = ["du", "--total", "--json", &snapshots[0], &snapshots[1], &snapshots[2]];
    let exact = run(&total, 150)?["total_exclusive"].as_u64().context("no total")?;
    ensure!((exact - exact / 250..=exact).contains(&quick), "{quick} bytes instead of {exact}");
    write_ranges(&direct(&volume.image)?, 16 << 10, 600, 1)?;
    wait_for_rest(dir.as_ref())?;
    let each = ["du", "--json", &image, &snapshots[2]];
    let resumed = run(&each, u64::MAX)?;
    volume.cluster.umount(0)?;
    volume.cluster.mount(0)?;
    // This count takes several replies.
    volume.meter.set_latency(Duration::from_millis(20));
    let recounted = run(&each, 250)?;
    volume.meter.set_latency(Duration::ZERO);
    ensure!(resumed == recounted, "{resumed} instead of {recounted}");
    volume.cluster.finish()
}

#[test]
fn defragmentation_copies_the_pages_of_many_windows_together() -> Result {
    let volume = mounted(4, 1, &[0, 1300], false)?;
    std::fs::remove_file(volume.snapshot(0))?;
    wait_for_rest(&volume.cluster.hosts[0].dir)?;
    volume.meter.set_latency(Duration::from_millis(40));
    volume.meter.reset();
    let output = volume.cluster.luna(&["defrag", "--in-place", "--json", &volume.image.to_string_lossy()])?.ok("defrag")?;
    let traffic = volume.meter.traffic();
    volume.meter.set_latency(Duration::ZERO);
    let mib = serde_json::from_str::<serde_json::Value>(&output.out)?[0]["moved_bytes"].as_u64().unwrap_or(0) >> 20;
    ensure!(mib > 15 && traffic.round_trips < 20 * mib, "for {mib} MiB: {traffic:?}");
    volume.cluster.finish()
}
