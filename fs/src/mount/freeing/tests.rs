//! Sweeps and deletions of images whose deadlists span many blocks.

use super::job::TurnEnd;
use super::progress::Sweep;
use super::sweep::Target;
use crate::file::tests::versions_tests::assert_no_errors;
use crate::file::tests::{make, mounted_slowly, replayed};
use crate::metadata::{dir, extent, inode, sweep_marker, version};
use crate::mount::Fs;
use crate::op;
use crate::testkit::hosts::quiet_hosts;
use crate::testkit::{VOLUME, checkpointed_copy};
use crate::volume::reaper::{self, Reaped};
use luna_format::dropped::ENTRIES;
use luna_format::{BLOCK_U64, Ino};
use luna_fsck::mkfs::{self, MkfsOptions};
use luna_lun::Disk;
use luna_lun::memory::MemoryDisk;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const GIB_BLOCKS: u64 = (1 << 30) / BLOCK_U64;

fn volume(gib: u64) -> (Arc<MemoryDisk>, Arc<Fs>) {
    let disk = Arc::new(MemoryDisk::new(gib << 30));
    let options = MkfsOptions { label: "test".into(), slots: 1, volume: VOLUME, hash_key: [3; 16], link_secret: [4; 32], now_ns: 1 };
    mkfs::run(&*disk, &options, &mut |_, _| {}).expect("mkfs");
    let fs = mounted_slowly(&(disk.clone() as Arc<dyn Disk>), 1);
    (disk, fs)
}

fn image(fs: &Fs, name: &str, blocks: u64) -> Ino {
    let ino = make(fs, name);
    let mut end = 0;
    while end < blocks {
        end = fs
            .run(|tx| extent::allocate(tx, ino, end, blocks - end, blocks).and_then(|_| extent::end_of_allocation(tx, ino)))
            .expect("allocate");
    }
    fs.run(|tx| inode::update(tx, ino, |fields| fields.size = blocks * BLOCK_U64)).expect("size");
    ino
}

/// Without the commands, which would start sweeps.
fn snapshot(fs: &Fs, image: Ino, name: &str) -> Ino {
    let ino = make(fs, name);
    fs.volume.checkpoint().expect("checkpoint");
    fs.run(|tx| version::snapshot(tx, image, ino)).expect("snapshot");
    ino
}

fn discard_at_random(fs: &Fs, image: Ino, count: usize) {
    let blocks = fs.run(|tx| inode::get(tx, image)).expect("inode").size / BLOCK_U64;
    let mut rng = fastrand::Rng::with_seed(count as u64);
    for block in std::iter::repeat_with(|| rng.u64(..blocks)).take(count) {
        fs.run(|tx| extent::punch(tx, image, block, block + 1, 1)).expect("punch");
    }
}

fn unlink(fs: &Fs, name: &str) {
    fs.run(|tx| op::unlink(tx, tx.sb.root_ino, name.as_bytes())).expect("unlink");
}

/// An image whose snapshot has been deleted, and whose sweep has not begun.
fn unswept_image(fs: &Fs, blocks: u64, list_blocks: usize) -> Ino {
    let ino = image(fs, "image", blocks);
    let deleted = snapshot(fs, ino, "deleted");
    discard_at_random(fs, ino, list_blocks * ENTRIES);
    unlink(fs, "deleted");
    fs.volume.checkpoint().expect("checkpoint");
    let before = fs.run(|tx| inode::get(tx, deleted)).expect("inode");
    assert!(
        fs.run(|tx| version::hand_over(tx, deleted).and_then(|()| sweep_marker::leave_behind(tx, deleted, &before))).expect("hand-over")
    );
    ino
}

/// A turn of one transaction.
fn step(fs: &Fs, sweep: &mut Sweep, ino: Ino) -> TurnEnd {
    sweep.take_turn(fs, &fs.inodes.get_or_insert(ino, &fs.volume.locks), Target::LiveVersion, Duration::ZERO).expect("turn")
}

fn finish(fs: &Arc<Fs>) {
    assert_eq!(reaper::sweep(&fs.volume, 0).expect("orphans").failed, 0);
    assert!(fs.pool.drain(Duration::from_mins(5)));
    assert!(fs.run(|tx| dir::list(tx, tx.sb.orphan_dir(0), 0, 9)).expect("list").is_empty());
    assert_eq!(fs.freeing().backlog().files, 0);
}

fn assert_consistent(fs: &Arc<Fs>, disk: &MemoryDisk) {
    assert_no_errors(fs, disk, 0, 0);
}

/// In the guest's order, each transaction would free about 25 entries before it has changed too many bitmaps.
#[test]
fn a_sweep_frees_a_whole_block_of_scattered_entries_per_transaction() {
    const LIST_BLOCKS: usize = 66;
    let (disk, fs) = volume(80);
    let ino = unswept_image(&fs, 64 * GIB_BLOCKS, LIST_BLOCKS);
    let _open = fs.inodes.get_or_insert(ino, &fs.volume.locks);
    let mut sweep = Sweep::default();
    step(&fs, &mut sweep, ino);
    let expected_free = fs.volume.space().1 + sweep.remaining_blocks() + LIST_BLOCKS as u64;
    // Each block is listed, read ahead for, and freed. Sorting takes 35 steps.
    assert!((0..4 * LIST_BLOCKS).any(|_| step(&fs, &mut sweep, ino) == TurnEnd::Done));
    assert_eq!(fs.volume.space().1, expected_free);
    finish(&fs);
    assert_consistent(&fs, &disk);
}

#[test]
fn the_next_mount_finishes_a_sweep_from_any_step_and_after_further_snapshots() {
    let (disk, fs) = volume(1);
    let ino = unswept_image(&fs, GIB_BLOCKS / 4, 3);
    let _open = fs.inodes.get_or_insert(ino, &fs.volume.locks);
    let mut sweep = Sweep::default();
    for snapshots in (0..3).cycle() {
        assert_consistent(&fs, &disk);
        let copy = Arc::new(checkpointed_copy(&fs.volume, &disk));
        let (_, next) = replayed(copy.clone());
        let versions: Vec<Ino> = (0..snapshots).map(|number| snapshot(&next, ino, &number.to_string())).chain([ino]).collect();
        finish(&next);
        assert_eq!(next.run(|tx| inode::get(tx, versions[0])).expect("inode").dropped_first, 0);
        assert_consistent(&next, &copy);
        if step(&fs, &mut sweep, ino) == TurnEnd::Done {
            break;
        }
    }
}

#[test]
fn a_sweep_keeps_its_position_beside_a_reader_but_not_beside_another_sweep() {
    let hosts = quiet_hosts(2);
    let fs = &hosts[0].fs;
    let rival = &hosts[1].fs;
    let ino = unswept_image(fs, GIB_BLOCKS, 4);
    let _open = [fs, rival].map(|fs| fs.inodes.get_or_insert(ino, &fs.volume.locks));
    let mut sweep = Sweep::default();
    step(fs, &mut sweep, ino);
    rival.run(|tx| inode::get(tx, ino)).expect("inode");
    assert_eq!(step(fs, &mut sweep, ino), TurnEnd::Unfinished);
    rival.run(|tx| version::sweep(tx, ino, version::SweepPosition::default())).expect("sweep");
    assert_eq!(step(fs, &mut sweep, ino), TurnEnd::Disturbed);
    assert!((0..100).any(|_| step(fs, &mut sweep, ino) == TurnEnd::Done));
    assert_eq!(fs.run(|tx| inode::get(tx, ino)).expect("inode").inherited, 0);
}

#[test]
fn a_large_deletion_leaves_the_reaper_free_and_stops_for_an_unmount() {
    let (disk, fs) = volume(4);
    let free_before = fs.volume.space().1;
    let large = unswept_image(&fs, 2 * GIB_BLOCKS, 24);
    unlink(&fs, "image");
    fs.stopping.store(true, Ordering::Release);
    assert_eq!(reaper::reap(&fs.volume, large).expect("reap"), Reaped::Queued);
    assert!(fs.pool.drain(Duration::from_mins(5)));
    let backlog = fs.freeing().backlog();
    assert!(backlog.files == 1 && (backlog.bytes / BLOCK_U64).abs_diff(free_before - fs.volume.space().1) < 100, "{backlog:?}");
    assert_consistent(&fs, &disk);
    fs.stopping.store(false, Ordering::Release);
    fs.freeing().resume();
    finish(&fs);
    assert_eq!(fs.volume.space().1, free_before);
}

#[test]
fn a_job_that_waits_for_another_host_does_not_stop_the_others() {
    let hosts = crate::testkit::hosts::hosts(2, |_| None);
    let fs = &hosts[0].fs;
    let blocked = make(fs, "blocked");
    let ino = unswept_image(fs, GIB_BLOCKS, 1);
    let _hold = hosts[1].fs.volume.locks.hold(&crate::metadata::lock_names::inode(blocked), luna_dlm::Mode::Ex).expect("lock");
    [blocked, ino].into_iter().for_each(|ino| fs.freeing().sweep_soon(fs.inodes.get_or_insert(ino, &fs.volume.locks)));
    let is_swept = || fs.run(|tx| inode::get(tx, ino)).expect("inode").dropped_first == 0;
    assert!((0..3000).inspect(|_| std::thread::sleep(Duration::from_millis(10))).any(|_| is_swept()));
}

#[test]
fn an_allocation_waits_for_the_space_that_the_queue_is_freeing() {
    let (_, fs) = volume(1);
    let ino = unswept_image(&fs, GIB_BLOCKS / 4, 4);
    let wanted = fs.volume.free_data_blocks() + 900;
    fs.freeing().sweep_soon(fs.inodes.get_or_insert(ino, &fs.volume.locks));
    assert!(fs.volume.has_room(wanted, crate::volume::Purpose::GuestWrite).expect("space"));
}
