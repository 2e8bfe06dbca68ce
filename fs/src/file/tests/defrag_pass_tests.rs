//! The daily pass: what it repairs, what it may cost, and when it yields.

use crate::file::tests::image_for_tests::{Image, has_content, leave_free, settle};
use crate::file::tests::versions_tests::assert_clean;
use crate::file::tests::{fresh, mounted};
use crate::metadata::{lock_names, quota};
use crate::mount::{DefragPolicy, Fs};
use crate::testkit::hosts::hosts;
use crate::testkit::{Request, kit_watched};
use crate::volume::{ImageEvent, refresh_hints};
use luna_dlm::{Mode, PosixClient};
use luna_format::BLOCK_U64;
use luna_format::quota::{Amount, NO_LIMIT};
use luna_lun::Disk;
use luna_lun::faulty::{FaultyDisk, Operation, Verdict};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

fn unlimited() -> DefragPolicy {
    DefragPolicy { max_percent: 100, ..DefragPolicy::default() }
}

fn mount_with(policy: DefragPolicy) -> Arc<Fs> {
    let fs = mounted(&(fresh() as Arc<dyn Disk>), 1);
    fs.defragmenter().set_policy(policy);
    fs
}

/// Returns the number of blocks that have moved.
fn pass(image: &Image, changed_blocks: u64) -> u64 {
    image.fs.defragmenter().defragment_within_budget(image.ino(), changed_blocks * BLOCK_U64).expect("a pass").moved_bytes / BLOCK_U64
}

#[test]
fn displaced_blocks_return_once_their_snapshot_has_expired() {
    let (kit, lun) = kit_watched(256 << 20, 2);
    refresh_hints(&kit.vol);
    let fs = Fs::new(Arc::clone(&kit.vol), PosixClient::local(), Arc::new(|_| ()));
    fs.defragmenter().set_policy(unlimited());
    let image = Image::fragmented(&fs, 4, 16);
    let snapshot = image.snapshot("second");
    assert_eq!(pass(&image, 64), 0);
    image.delete("first");
    assert_eq!(pass(&image, 0), 0, "an idle image was unshared");
    assert_eq!(pass(&image, 8), 16);
    assert_eq!(pass(&image, 64), 48);
    assert_eq!(image.fragmentation().read_requests, 4);
    lun.take();
    assert!(image.is_intact());
    assert_eq!(lun.take().iter().filter(|request| matches!(request, Request::Read(..))).count(), 4);
    assert!(has_content(&fs, snapshot, &image.content));
    assert_clean(&fs, &kit.disk, 0);
}

#[test]
fn a_window_is_rewritten_only_if_most_of_it_is_displaced() {
    let mut image = Image::fragmented(&mount_with(unlimited()), 2, 3);
    (0..256).step_by(3).for_each(|block| image.write(block, 201));
    assert_eq!(pass(&image, 1000), 256);
    assert!(image.is_intact());
}

#[test]
fn a_pass_runs_when_it_is_due_and_keeps_to_its_budget() {
    for (first_delay, expected_blocks) in [(Duration::ZERO, 64), (Duration::from_hours(1), 0)] {
        let fs = mount_with(DefragPolicy::default());
        let image = Image::fragmented(&fs, 8, 8);
        image.delete("first");
        assert!(image.file.inode.defrag.due.lock().take().is_some());
        fs.defragmenter().set_policy(DefragPolicy { first_delay, ..DefragPolicy::default() });
        settle(&fs);
        settle(&fs);
        assert_eq!(fs.defragmenter().counts().moved_bytes, expected_blocks * BLOCK_U64);
    }
}

#[test]
fn only_unshared_blocks_move_when_space_is_scarce() {
    for has_quota in [false, true] {
        let fs = mount_with(unlimited());
        let set_quota = |blocks| fs.run(|tx| quota::set(tx, tx.sb.root_ino, Amount { blocks, files: NO_LIMIT })).map(drop).expect("quota");
        if has_quota {
            set_quota(2230);
        }
        let image = Image::fragmented(&fs, 8, 64);
        image.snapshot("second");
        if !has_quota {
            leave_free(&fs, fs.volume.space().0 * 7 / 100);
        }
        image.delete("first");
        assert_eq!(pass(&image, 1000), 0);
        image.delete("second");
        assert_eq!(pass(&image, 0), 32);
    }
}

#[test]
fn a_pass_does_not_wait_for_a_group_that_another_host_keeps() {
    let hosts = hosts(2, |_| None);
    let fs = &hosts[0].fs;
    let image = Image::fragmented(fs, 1, 16);
    image.delete("first");
    let group = image.kind_at(1).data().and_then(|block| fs.volume.sb().ag_of(block)).expect("a group");
    let hold = hosts[1].fs.volume.locks.hold(&lock_names::group(group), Mode::Ex).expect("lock");
    assert_eq!(pass(&image, 16), 0);
    drop(hold);
    assert_eq!((0..100).map(|_| pass(&image, 16)).find(|blocks| *blocks > 0), Some(16));
    assert!(image.is_intact());
}

#[test]
fn an_unreadable_window_is_skipped_and_reported() {
    static BAD_BLOCK: AtomicU64 = AtomicU64::new(u64::MAX);
    let rule = |_, operation| match operation {
        Operation::Read { offset, .. } if offset / BLOCK_U64 == BAD_BLOCK.load(Ordering::Relaxed) => Verdict::Fail,
        _ => Verdict::Pass,
    };
    let fs = mounted(&(Arc::new(FaultyDisk::new(fresh(), Box::new(rule))) as Arc<dyn Disk>), 1);
    fs.defragmenter().set_policy(unlimited());
    let image = Image::fragmented(&fs, 3, 16);
    image.delete("first");
    BAD_BLOCK.store(image.kind_at(257).data().expect("data"), Ordering::Relaxed);
    assert_eq!(pass(&image, 48), 32);
    let events = fs.volume.take_image_events(false);
    assert!(matches!(&events[..], [ImageEvent::DefragFailed { path, offset, .. }] if path == "image" && *offset == 1 << 20), "{events:?}");
}
