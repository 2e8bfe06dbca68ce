//! What snapshots cost later: discards, reads of the extent tree, space and memory.

use crate::file::tests::image_for_tests::{Image, MIB, has_content, settle, watched_mount};
use crate::file::tests::versions_tests::assert_clean;
use crate::file::tests::{make, write};
use crate::metadata::extent::{self, RunKind};
use crate::metadata::rule::Rule;
use crate::metadata::{alloc, inode, lock_names};
use crate::mount::Rounds;
use crate::testkit::{HookDisk, Request, kit_watched};
use luna_format::{BLOCK_BYTES, BLOCK_U64};
use luna_lun::{Disk, Durability};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

fn discards(lun: &HookDisk) -> Vec<(u64, u64)> {
    lun.take().into_iter().filter_map(|request| if let Request::Discard(at, len) = request { Some((at, len)) } else { None }).collect()
}

fn reads(lun: &HookDisk) -> usize {
    lun.take().iter().filter(|request| matches!(request, Request::Read(..))).count()
}

#[test]
fn scattered_writes_cause_no_discards_but_a_deleted_image_does() {
    let (kit, lun, fs) = watched_mount();
    let mut image = Image::full(&fs, "image", 16);
    image.snapshot("monday");
    image.scatter(&mut fastrand::Rng::with_seed(1), 1000);
    image.snapshot("tuesday");
    image.delete("monday");
    settle(&fs);
    assert_eq!(discards(&lun), []);
    assert!(image.is_intact());
    let locations: Vec<u64> = (0..16 * 256).filter_map(|block| image.kind_at(block).data()).map(|at| at * BLOCK_U64).collect();
    image.delete("tuesday");
    fs.ftruncate(&image.file, 0).expect("truncate");
    settle(&fs);
    let sent = discards(&lun);
    assert!(sent.len() <= 10 && sent.iter().all(|(_, len)| len.is_multiple_of(MIB)), "{sent:?}");
    assert!(locations.iter().all(|at| sent.iter().any(|(start, len)| (*start..start + len).contains(at))), "{sent:?}");
    assert_clean(&fs, &kit.disk, 0);
}

/// Returns whether data survives that was written to a segment while it waited for its discard.
fn reused_segment_survives(left_out: Option<Rule>) -> bool {
    let (kit, lun) = kit_watched(1 << 30, 2);
    left_out.into_iter().for_each(|rule| kit.vol.meta.lock().disabled.insert(rule));
    let (start, len) = kit.vol.run(|tx| alloc::data(tx, None, 1024, 1024)).expect("allocate");
    kit.vol.run(|tx| alloc::free_data(tx, start, len)).expect("free");
    // Another host gets the group, and does not wait for the backlog.
    kit.vol.write_back(&lock_names::group(kit.sb().ag_of(start).expect("a group"))).expect("release");
    assert_eq!((discards(&lun), kit.vol.discard_counts().backlog_bytes), (Vec::new(), 4 * MIB));
    assert_eq!(kit.vol.run(|tx| alloc::data(tx, Some(start + 300), 1, 1)).expect("allocate"), (start + 300, 1));
    kit.disk.write_at(&[7; BLOCK_BYTES], (start + 300) * BLOCK_U64, Durability::Plain).expect("write");
    kit.vol.checkpoint().expect("checkpoint");
    assert_eq!(kit.vol.discard_counts().backlog_bytes, 0);
    let sent = discards(&lun);
    let is_hit = sent.iter().any(|(at, len)| (*at..at + len).contains(&((start + 300) * BLOCK_U64)));
    assert!(is_hit || sent.iter().map(|(_, len)| len).sum::<u64>() == 3 * MIB, "{sent:?}");
    !is_hit
}

#[test]
fn a_segment_in_the_backlog_can_be_used_again() {
    assert!(reused_segment_survives(None));
    assert!(!reused_segment_survives(Some(Rule::DiscardOnlyFreeSegments)));
}

#[test]
fn creating_and_deleting_a_snapshot_keeps_the_extent_map_in_memory() {
    let (_kit, lun, fs) = watched_mount();
    let mut image = Image::fragmented(&fs, 8, 2);
    let touch_every_leaf = |image: &mut Image, byte| {
        lun.take();
        for block in (0..image.content.len()).step_by(40) {
            fs.io.read_wait(&image.file, block as u64 * BLOCK_U64, BLOCK_BYTES as u32).expect("read");
            image.write(block, byte);
        }
        reads(&lun) - image.content.len().div_ceil(40)
    };
    let snapshot = image.snapshot("second");
    let frozen = image.content.clone();
    assert_eq!(touch_every_leaf(&mut image, 201), 0);
    assert!(has_content(&fs, snapshot, &frozen));
    image.delete("second");
    assert!(image.is_intact());
    // Its deadlist has changed hands, and is read once.
    assert!(touch_every_leaf(&mut image, 202) <= 1);
    let RunKind::Written(location) = image.kind_at(3) else { panic!("the image has not got its block back") };
    image.write(3, 203);
    assert_eq!(image.kind_at(3), RunKind::Written(location));
    assert!(image.is_intact());
}

#[test]
fn cached_extents_must_become_shared_with_a_snapshot() {
    let (_kit, _lun, fs) = watched_mount();
    fs.disable_rule(Rule::RefreshCachedOwnership);
    let mut image = Image::fragmented(&fs, 1, 16);
    let frozen = image.content.clone();
    let snapshot = image.snapshot("second");
    image.write(1, 201);
    assert!(!has_content(&fs, snapshot, &frozen), "no test would notice the missing rule");
}

#[test]
fn copy_on_writes_lie_side_by_side_and_need_one_transaction_each() {
    let (_kit, _lun, fs) = watched_mount();
    let mut image = Image::full(&fs, "image", 8);
    image.snapshot("first");
    let blocks: Vec<usize> = (0..400).map(|n| n * 701 % 2048).collect();
    let transactions = || fs.volume.runs.load(Ordering::Relaxed) - fs.volume.restarts.load(Ordering::Relaxed);
    let before = transactions();
    blocks.iter().for_each(|block| image.write(*block, 200));
    assert!(transactions() - before <= 430, "{} transactions", transactions() - before);
    let locations: Vec<u64> = blocks.iter().filter_map(|block| image.kind_at(*block as u64).data()).collect();
    assert!(locations.windows(2).filter(|pair| pair[0] + 1 != pair[1]).count() <= 3, "{locations:?}");
}

/// Returns whether a block stays where the first of two concurrent copy-on-writes has put it. A third write may be overwriting it there.
fn block_stays_after_a_race(left_out: Option<Rule>) -> bool {
    let (kit, lun, fs) = watched_mount();
    left_out.into_iter().for_each(|rule| fs.disable_rule(rule));
    let mut image = Image::fragmented(&fs, 1, 100);
    let RunKind::Written(last_used) = image.kind_at(201) else { panic!("a copy-on-write") };
    let overtaking = Image { fs: Arc::clone(&fs), file: Arc::clone(&image.file), content: Vec::new() };
    let (sender, first_location) = std::sync::mpsc::channel();
    lun.once(
        move |request| *request == Request::Write((last_used + 1) * BLOCK_U64, 3 * BLOCK_U64),
        move || {
            write(&overtaking.fs, &overtaking.file, 61 * BLOCK_U64, &[222; BLOCK_BYTES]).expect("write");
            sender.send(overtaking.kind_at(61)).expect("the test waits");
        },
    );
    write(&fs, &image.file, 60 * BLOCK_U64, &[111; 3 * BLOCK_BYTES]).expect("write");
    let has_stayed = image.kind_at(61) == first_location.try_recv().expect("the race has happened");
    image.content[60..63].copy_from_slice(&[111, if has_stayed { 222 } else { 111 }, 111]);
    assert!(image.is_intact());
    assert_clean(&fs, &kit.disk, 0);
    has_stayed
}

#[test]
fn the_first_of_two_concurrent_copy_on_writes_keeps_its_block() {
    assert!(block_stays_after_a_race(None));
    assert!(!block_stays_after_a_race(Some(Rule::FirstCopyOnWriteWins)));
}

#[test]
fn snapshots_of_a_thin_image_keep_only_what_was_written() {
    let (kit, _lun, fs) = watched_mount();
    let mut image = Image::thin(&fs, "image", 64);
    let (_, free) = fs.volume.space();
    let mut rng = fastrand::Rng::with_seed(2);
    for day in 0..4 {
        image.scatter(&mut rng, 60);
        let used = free - fs.volume.space().1;
        assert!(day == 0 || used <= 60 * day + 60 * 16 + 100, "{used} blocks on day {day}");
        image.snapshot(&day.to_string());
    }
    let used = free - fs.volume.space().1;
    assert!(used <= 4 * 60 + 30, "{used} blocks");
    assert!(image.is_intact());
    assert_clean(&fs, &kit.disk, 0);
}

#[test]
fn a_snapshot_keeps_the_preallocation_of_an_image() {
    let (_kit, _lun, fs) = watched_mount();
    let mut image = Image::thin(&fs, "image", 64);
    image.write(5, 1);
    fs.fallocate_wait(&image.file, 0, 0, 64 * MIB).expect("fallocate");
    image.write(1000, 1);
    image.snapshot("backup");
    image.delete("backup");
    assert_eq!(fs.run(|tx| inode::get(tx, image.ino())).expect("inode").blocks, 64 * 256);
}

#[test]
fn deleting_a_snapshot_does_not_read_the_past_of_an_image() {
    let (kit, lun, fs) = watched_mount();
    // "first" stays, like the template of a linked clone. The deadlist of these writes has a dozen blocks.
    let mut image = Image::fragmented(&fs, 24, 2);
    image.snapshot("0");
    for round in 1..4 {
        (0..10).for_each(|n| image.write(100 * round + n, 201));
        image.snapshot(&round.to_string());
        fs.volume.checkpoint().expect("checkpoint");
        lun.take();
        let (_, free) = fs.volume.space();
        image.delete(&(round - 1).to_string());
        assert!(reads(&lun) <= 6);
        assert!(fs.volume.space().1 > free + 5, "the five blocks that only the deleted snapshot had");
    }
    assert!(image.is_intact());
    assert_clean(&fs, &kit.disk, 0);
}

#[test]
fn clones_of_an_unchanged_image_share_one_hidden_version() {
    let (kit, _lun, fs) = watched_mount();
    let mut image = Image::full(&fs, "image", 1);
    let clone = |image: &Image, name: &str| {
        let ino = make(&fs, name);
        fs.snapshots().clone_image(image.ino(), ino).expect("clone");
        assert!(has_content(&fs, ino, &image.content));
        fs.run(|tx| inode::get(tx, ino)).expect("inode").origin
    };
    let origins = ["a", "b", "c"].map(|name| clone(&image, name));
    assert_eq!(origins, [origins[0]; 3]);
    image.write(7, 200);
    assert_ne!(clone(&image, "d"), origins[0]);
    assert_clean(&fs, &kit.disk, 0);
}

#[test]
fn linked_clones_read_the_shared_tree_once() {
    let (kit, lun, fs) = watched_mount();
    let template = Image::fragmented(&fs, 8, 2);
    let gold = template.snapshot("gold");
    let [first, second, third] = ["a", "b", "c"].map(|name| make(&fs, name));
    [first, second, third].into_iter().for_each(|ino| fs.snapshots().clone_image(gold, ino).expect("clone"));
    kit.vol.checkpoint().expect("checkpoint");
    kit.vol.meta.lock().evict(0);
    let tree_reads = |ino| {
        fs.run(|tx| inode::get(tx, ino)).expect("inode");
        lun.take();
        (0..8 * 256).step_by(40).for_each(|block| drop(fs.run(|tx| extent::map(tx, ino, block, 1, 1)).expect("map")));
        reads(&lun)
    };
    let nodes = tree_reads(first);
    assert!(nodes >= 10, "{nodes}");
    assert_eq!([tree_reads(second), tree_reads(first)], [0, 0]);
    // With a new origin, the first clone no longer keeps those nodes from being freed.
    fs.snapshots().create(&[(first, make(&fs, "a@later"))]).expect("snapshot");
    assert_eq!(tree_reads(third), nodes);
    assert!(has_content(&fs, second, &template.content));
    assert_clean(&fs, &kit.disk, 0);
}

#[test]
fn the_trees_of_closed_images_leave_a_well_filled_cache() {
    let (kit, _lun, fs) = watched_mount();
    let image = Image::fragmented(&fs, 16, 2);
    let cached_after_round = || {
        assert!(fs.pool.drain(Duration::from_mins(1)));
        kit.vol.checkpoint().expect("checkpoint");
        let (cached, _) = kit.vol.meta.lock().counts();
        kit.vol.meta.lock().max_blocks = 2 * cached;
        fs.round(&mut Rounds::default(), Duration::from_secs(10)).expect("round");
        kit.vol.meta.lock().counts().0
    };
    let while_open = cached_after_round();
    fs.close(image.file);
    let afterwards = cached_after_round();
    assert!(afterwards + 20 < while_open, "{while_open} blocks, then {afterwards}");
}

#[test]
fn unused_blocks_that_are_freed_last_cause_the_discard_of_their_segment() {
    let (kit, lun) = kit_watched(1 << 30, 2);
    let (start, len) = kit.vol.run(|tx| alloc::data(tx, None, 1024, 1024)).expect("allocate");
    kit.vol.run(|tx| alloc::free_data(tx, start, 10)).expect("free");
    kit.vol.run(|tx| alloc::free_unused(tx, start + 10, len - 10)).expect("free");
    kit.vol.checkpoint().expect("checkpoint");
    assert_eq!(discards(&lun), [(start * BLOCK_U64, MIB)]);
}
