//! What is sent after each kind of change to the images or to the snapshots, measured in bytes on the link.

use super::link::{DATA, send_through};
use super::set::Set;
use super::sites::{A, B, BLOCK, KIB, MAX_OVERHEAD_BYTES, MIB, Sites, last_json, luna, number, setup, text};
use anyhow::ensure;
use luna_tests::{Result, Setup};
use std::{
    fs,
    os::fd::AsRawFd,
    os::unix::fs::{FileExt, MetadataExt},
    time::Duration,
};

/// Sends a round that needs at most `data_bytes` of data, and returns its recovery point.
fn expect_sent(set: &mut Set, data_bytes: usize, change: &str) -> Result<String> {
    let round = set.send(A)?;
    ensure!(round.sent_bytes <= data_bytes + MAX_OVERHEAD_BYTES, "{change} needs {data_bytes} bytes: {round:?}");
    Ok(round.point)
}

fn images_are_resized_added_and_removed(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "resize", &[("vm.raw", 2 * MIB)])?;
    set.send(A)?;
    set.resize(A, "vm.raw", 6 * MIB + 1)?;
    set.write(A, "vm.raw", 6 * MIB, 1)?;
    expect_sent(&mut set, BLOCK, "growing")?;
    set.resize(A, "vm.raw", MIB + 777)?;
    expect_sent(&mut set, BLOCK, "shrinking")?;
    set.resize(A, "vm.raw", MIB / 2 + 5)?;
    set.resize(A, "vm.raw", 2 * MIB)?;
    expect_sent(&mut set, BLOCK, "shrinking and growing in one round")?;
    set.discard(A, "vm.raw", 0, 256 * KIB)?;
    let point = expect_sent(&mut set, 0, "a discard")?;
    let allocated_bytes = fs::metadata(set.snapshot(B, "vm.raw", &point))?.blocks() as usize * 512;
    ensure!(allocated_bytes < 300 * KIB, "the replica of 256 KiB of data takes {allocated_bytes} bytes");
    set.create(A, "a new disk, größer.raw", 100 * KIB)?;
    set.create(A, "empty.raw", 0)?;
    expect_sent(&mut set, 100 * KIB, "adding images")?;
    set.remove(A, "vm.raw")?;
    expect_sent(&mut set, 0, "removing an image")?;
    Ok(())
}

fn an_image_is_rolled_back_or_replaced(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "rollback", &[("vm.raw", 4 * MIB)])?;
    let image = text(set.image(A, "vm.raw"));
    luna(&["snapshot", &image, "--name", "monday"])?.ok("luna snapshot")?;
    let monday = set.images[A].clone();
    set.write(A, "vm.raw", MIB, 64 * KIB)?;
    set.send(A)?;
    luna(&["rollback", &image, "monday", "--discard"])?.ok("luna rollback")?;
    set.images[A] = monday;
    expect_sent(&mut set, 64 * KIB, "a rollback")?;

    fs::remove_file(&image)?;
    fs::write(&image, &*set.images[A]["vm.raw"])?;
    set.write(A, "vm.raw", 2 * MIB, BLOCK)?;
    expect_sent(&mut set, MIB, "replacing the image by a similar copy")?;
    set.create(A, "vm.raw", MIB + 1)?;
    expect_sent(&mut set, MIB + 1, "replacing the image by another one")?;
    Ok(())
}

fn snapshots_are_deleted_during_and_between_rounds(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "deleted", &[("vm.raw", 3 * MIB)])?;
    let base = set.send(A)?.point;
    set.incomplete.push(base);
    set.write(A, "vm.raw", 0, 2 * MIB)?;
    let transfer = send_through(&set, A, &[], |frame| {
        if frame.kind == DATA && frame.carries(MIB / 2) {
            for site in [A, B] {
                set.point_names(site)?.iter().try_for_each(|point| fs::remove_file(set.snapshot(site, "vm.raw", point)))?;
            }
        }
        Ok(None)
    })?;
    transfer.sender.ok("a transfer from deleted snapshots")?;
    ensure!(set.verify(A)?[B].len() == 1 && set.list(A)?.is_empty(), "a recovery point without its snapshot is listed");
    set.write(A, "vm.raw", 2 * MIB, BLOCK)?;
    let point = expect_sent(&mut set, MIB, "a round without a base on the source")?;

    set.write(A, "vm.raw", 0, BLOCK)?;
    fs::remove_file(set.snapshot(B, "vm.raw", &point))?;
    set.incomplete.push(point);
    expect_sent(&mut set, 3 * MIB, "a round without a base on the target")?;
    fs::remove_dir_all(set.replica_dir(B))?;
    expect_sent(&mut set, 3 * MIB, "a round after the target was wiped")?;
    Ok(())
}

fn the_link_carries_little_more_than_the_changes_and_no_moved_blocks(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "overhead", &[("vm.raw", 8 * MIB)])?;
    let image = text(set.image(A, "vm.raw"));
    set.send(A)?;
    let offsets: Vec<usize> = (0..8 * MIB).step_by(8 * BLOCK).collect();
    set.write_each(A, "vm.raw", &offsets, BLOCK)?;
    let transfer = send_through(&set, A, &[], |_| Ok(None))?;
    let link_bytes = transfer.forward_bytes + transfer.return_bytes;
    let round = set.expect_round(A, transfer.sender)?;
    ensure!(round.changed_bytes == offsets.len() * BLOCK, "{} blocks have changed: {round:?}", offsets.len());
    ensure!(link_bytes * 100 <= round.changed_bytes * 102, "the link has carried {link_bytes} bytes for {round:?}");
    ensure!(round.sent_bytes.abs_diff(transfer.forward_bytes) < KIB, "{} bytes were sent: {round:?}", transfer.forward_bytes);

    // Rewriting a block moves it, as defragmentation does.
    let file = fs::File::options().write(true).open(&image)?;
    offsets.iter().try_for_each(|offset| file.write_all_at(&set.images[A]["vm.raw"][*offset..][..2 * BLOCK], *offset as u64))?;
    set.write_each(A, "vm.raw", &[BLOCK, 5 * MIB + 3 * BLOCK], BLOCK)?;
    let base = expect_sent(&mut set, 2 * BLOCK, "moved blocks and two writes")?;

    let base = fs::File::open(set.snapshot(B, "vm.raw", &base))?;
    set.write_each(A, "vm.raw", &[MIB, 3 * MIB + BLOCK], BLOCK)?;
    let check = set.send_with(A, &["--check"])?;
    ensure!(check.sent_bytes < 2 * BLOCK + MAX_OVERHEAD_BYTES && check.repaired_bytes == 0, "two blocks have changed: {check:?}");
    let compared = check.point;
    // The retention rule may have deleted the name of the base.
    let base_path = format!("/proc/{}/fd/{}", std::process::id(), base.as_raw_fd());
    let stored = luna(&["diff", &base_path, &text(set.snapshot(B, "vm.raw", &compared))])?.ok("luna diff")?.out;
    let stored_bytes: usize = stored.lines().filter_map(|line| line.split(' ').nth(1)?.parse::<usize>().ok()).sum();
    ensure!(stored_bytes == 2 * BLOCK, "a comparison has stored more than the two changed blocks: {stored}");
    Ok(())
}

fn a_carried_copy_seeds_the_replica_and_a_check_repairs_it(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "seed", &[("vm.raw", 6 * MIB + 123)])?;
    let carried = set.replica_dir(B).join("vm.raw");
    fs::create_dir_all(set.replica_dir(B))?;
    fs::write(&carried, &*set.images[A]["vm.raw"])?;
    set.write(A, "vm.raw", 3 * MIB, BLOCK)?;
    set.discard(A, "vm.raw", 4 * MIB, MIB)?;
    let seeded = last_json(&set.try_send(A, &[])?.ok("luna send")?)?;
    ensure!(number(&seeded["sent_bytes"])? < MIB + MAX_OVERHEAD_BYTES, "one MiB of the carried copy lacks data: {seeded}");
    fs::remove_file(carried)?;
    let clean = set.send_with(A, &["--check"])?;
    ensure!(clean.repaired_bytes == 0 && clean.sent_bytes < MAX_OVERHEAD_BYTES, "{clean:?}");

    let mut wrong = set.images[A]["vm.raw"].to_vec();
    wrong[MIB + 1] ^= 1;
    wrong[4 * MIB + 1] ^= 1;
    let impostor = set.path(B, "vm.raw");
    fs::write(&impostor, wrong)?;
    let snapshot = luna(&["snapshot", &text(&impostor)])?.ok("luna snapshot")?.out;
    fs::rename(snapshot.trim(), set.snapshot(B, "vm.raw", &clean.point))?;
    // The damaged recovery point may stay, because the receiver never changes one.
    set.verified[B].insert(clean.point);
    let repair = set.send_with(A, &["--check"])?;
    ensure!((1..=2 * MIB).contains(&repair.repaired_bytes) && repair.sent_bytes < 2 * MIB, "{repair:?}");
    Ok(())
}

fn a_renamed_disk_and_a_clone_are_sent_relative_to_their_ancestors(sites: &Sites) -> Result {
    let mut set = Set::new(sites, "ancestor", &[("old.raw", MIB)])?;
    set.send(A)?;
    fs::rename(set.image(A, "old.raw"), set.image(A, "new.raw"))?;
    set.images[A] = [("new.raw".to_owned(), set.images[A]["old.raw"].clone())].into();
    set.write(A, "new.raw", 0, BLOCK)?;
    expect_sent(&mut set, BLOCK, "a rename")?;
    set.expect_health("ok")?;

    let mut clone = Set::new(sites, "descendant", &[])?;
    luna(&["clone", &text(set.image(A, "new.raw")), &text(clone.image(A, "new.raw"))])?.ok("luna clone")?;
    clone.images[A] = set.images[A].clone();
    clone.write(A, "new.raw", BLOCK, BLOCK)?;
    clone.resize(A, "new.raw", 2 * MIB)?;
    set.write(A, "new.raw", 2 * BLOCK, BLOCK)?;
    set.send(A)?;
    expect_sent(&mut clone, 2 * BLOCK, "a clone whose origin has changed too").map(drop)
}

#[test]
fn only_what_the_target_lacks_is_sent() -> Result {
    let sites = Sites::new("changes", 1)?;
    sites.run(a_renamed_disk_and_a_clone_are_sent_relative_to_their_ancestors)?;
    sites.run(snapshots_are_deleted_during_and_between_rounds)?;
    sites.run(the_link_carries_little_more_than_the_changes_and_no_moved_blocks)?;
    sites.finish()
}

#[test]
#[ignore = "checks the economy of many transfers: make test-release"]
fn every_kind_of_change_is_sent_economically() -> Result {
    let sites = Sites::new("changes", 1)?;
    sites.run(images_are_resized_added_and_removed)?;
    sites.run(an_image_is_rolled_back_or_replaced)?;
    sites.run(a_carried_copy_seeds_the_replica_and_a_check_repairs_it)?;
    sites.finish()
}

#[test]
fn a_replica_is_defragmented_once_a_day() -> Result {
    let sites = Sites::with("replica-defrag", [setup(1), Setup { options: "autodefrag", ..setup(1) }])?;
    let mut set = Set::new(&sites, "daily", &[("vm.raw", MIB)])?;
    set.send(A)?;
    set.age(B, Duration::from_hours(24))?;
    let offsets: Vec<usize> = (0..MIB).step_by(4 * BLOCK).collect();
    set.write_each(A, "vm.raw", &offsets, 3 * BLOCK)?;
    let point = set.send(A)?.point;
    let replica = text(set.snapshot(B, "vm.raw", &point));
    let layout: serde_json::Value = serde_json::from_str(&luna(&["du", "--extents", "--json", &replica])?.ok("luna du")?.out)?;
    ensure!(number(&layout[0]["extents"])? == 1, "the replica is still fragmented: {layout}");
    drop(set);
    sites.finish()
}

#[test]
fn the_daily_pass_does_not_enlarge_the_replica_of_an_idle_image() -> Result {
    let sites = Sites::with("replica-idle", [setup(1), Setup { options: "autodefrag", ..setup(1) }])?;
    let mut set = Set::new(&sites, "idle", &[("vm.raw", MIB)])?;
    let first = set.send(A)?.point;
    let offsets: Vec<usize> = (0..MIB).step_by(4 * BLOCK).collect();
    set.write_each(A, "vm.raw", &offsets, 3 * BLOCK)?;
    let fragmented = set.send(A)?.point;
    // The fragmented recovery point becomes the only one of the previous day.
    set.age(B, Duration::from_hours(24))?;
    fs::remove_file(set.snapshot(B, "vm.raw", &first))?;
    fs::remove_file(set.replica_dir(B).join(format!("{first}.json")))?;
    let unchanged = set.send(A)?.point;
    let [old, new] = [fragmented, unchanged].map(|point| text(set.snapshot(B, "vm.raw", &point)));
    let copied = luna(&["diff", &old, &new])?.ok("luna diff")?.out;
    ensure!(copied.is_empty(), "shared blocks were copied: {copied}");
    drop(set);
    sites.finish()
}
