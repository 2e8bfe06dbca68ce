//! Where data goes on a well-filled volume: into gaps first, and into the reserve for metadata last.

use crate::error::FsError;
use crate::file::tests::image_for_tests::{Image, MIB, has_content, leave_free};
use crate::file::tests::versions_tests::assert_clean;
use crate::file::tests::{fresh, make, mounted, mounted_slowly, write};
use crate::metadata::reserve::MetaUse;
use crate::metadata::{alloc, lock_names};
use crate::mount::Fs;
use crate::op::{self, Cred};
use crate::testkit::hosts::hosts;
use crate::volume::{Wait, statfs};
use luna_dlm::Mode;
use luna_format::{BLOCK_BYTES, BLOCK_U64};
use luna_lun::Disk;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

#[test]
fn data_takes_the_reserve_only_after_the_last_gap() {
    let disk = fresh();
    let fs = mounted(&(disk.clone() as Arc<dyn Disk>), 1);
    Image::fragmented(&fs, 16, 2).delete("first");
    fs.volume.reclaim_all().expect("reclaim");
    leave_free(&fs, 2048);
    let space = statfs(&fs.volume);
    assert!(space.in_gaps < 256 && space.metadata_room() > 1792 + space.free_meta, "{space:?}");
    assert_eq!(fs.run(|tx| alloc::contiguous_data(tx, None, 256)).expect("search"), None, "defragmentation has taken the reserve");
    (0..space.free_meta + 10).for_each(|n| _ = make(&fs, &n.to_string()));
    assert!(Image::full(&fs, "last", 3).is_intact());
    assert_clean(&fs, &disk, 0);
}

#[test]
fn a_copy_on_write_takes_the_first_gap_that_fits() {
    let fs = mounted(&(fresh() as Arc<dyn Disk>), 1);
    let other = Image::full(&fs, "other", 1);
    let mut image = Image::full(&fs, "image", 1);
    leave_free(&fs, 30 * 256);
    image.snapshot("first");
    image.write(0, 200);
    let start = other.kind_at(0).data().expect("data");
    for (block, len) in [(10, 2), (20, 8), (40, 16)] {
        fs.fallocate_wait(&other.file, 3, block * BLOCK_U64, len * BLOCK_U64).expect("punch");
    }
    fs.volume.reclaim_all().expect("reclaim");
    for (block, len, gap) in [(100, 16, 40), (120, 4, 20), (130, 2, 10), (140, 4, 24)] {
        write(&fs, &image.file, block * BLOCK_U64, &vec![201; len * BLOCK_BYTES]).expect("write");
        assert_eq!(image.kind_at(block + len as u64 - 1).data(), Some(start + gap + len as u64 - 1));
    }
}

#[test]
fn writes_of_recurring_lengths_stay_whole_and_need_about_one_transaction() {
    let disk = fresh();
    let fs = mounted(&(disk.clone() as Arc<dyn Disk>), 1);
    let other = Image::full(&fs, "other", 20);
    let mut image = Image::full(&fs, "image", 20);
    leave_free(&fs, 20 * 256);
    let snapshot = image.snapshot("first");
    let frozen = image.content.clone();
    image.write(0, 200);
    (0..500).for_each(|n| fs.fallocate_wait(&other.file, 3, n * 10 * BLOCK_U64, 9 * BLOCK_U64).expect("punch"));
    fs.volume.reclaim_all().expect("reclaim");
    let transactions = || fs.volume.runs.load(Ordering::Relaxed) - fs.volume.restarts.load(Ordering::Relaxed);
    let writes: Vec<_> = (1..=1000).map(|n| 5 * n..5 * n + [2, 4][n % 2]).collect();
    let before = transactions();
    for blocks in &writes {
        write(&fs, &image.file, blocks.start as u64 * BLOCK_U64, &vec![201; blocks.len() * BLOCK_BYTES]).expect("write");
        image.content[blocks.clone()].fill(201);
    }
    assert!(transactions() - before <= 1250, "{} transactions", transactions() - before);
    let location = |block: usize| image.kind_at(block as u64).data().expect("data");
    assert!(writes.iter().all(|blocks| location(blocks.start) + blocks.len() as u64 == location(blocks.end - 1) + 1));
    assert!(image.is_intact() && has_content(&fs, snapshot, &frozen));
    assert_clean(&fs, &disk, 0);
}

#[test]
fn concurrent_long_writes_fill_shredded_space_and_leak_nothing() {
    let disk = fresh();
    let fs = mounted_slowly(&(disk.clone() as Arc<dyn Disk>), 1);
    let mut image = Image::fragmented(&fs, 10, 2);
    let snapshot = image.snapshot("second");
    let frozen = image.content.clone();
    leave_free(&fs, 4 * 256);
    image.delete("first");
    fs.volume.reclaim_all().expect("reclaim");
    image.write(2000, 201);
    let before = statfs(&fs.volume);
    std::thread::scope(|scope| {
        for mib in 0..4 {
            let image = &image;
            scope.spawn(move || write(&image.fs, &image.file, mib * MIB, &vec![202; MIB as usize]).expect("write"));
        }
    });
    image.content[..1024].fill(202);
    assert_eq!(before.in_gaps - statfs(&fs.volume).in_gaps, 1024);
    assert!(image.is_intact() && has_content(&fs, snapshot, &frozen));
    assert_clean(&fs, &disk, 0);
}

#[test]
fn a_gap_is_not_offered_before_its_freeing_is_durable() {
    let fs = mounted(&(fresh() as Arc<dyn Disk>), 1);
    let (start, len) = fs.run(|tx| alloc::data(tx, None, 256, 256)).expect("allocate");
    fs.run(|tx| alloc::free_data(tx, start + 5, 3)).expect("free");
    let first_gap = || fs.run(|tx| alloc::free_within(tx, start, start..start + len)).expect("search").pop();
    assert_eq!(first_gap(), None);
    assert_ne!(fs.run(|tx| alloc::first_fit(tx, 3, 3)).expect("allocate"), (start + 5, 3));
    fs.volume.reclaim_all().expect("reclaim");
    assert_eq!(first_gap(), Some(start + 5..start + 8));
}

/// After a live migration, the source host closes the image while the VM is already running on the destination.
#[test]
fn the_cleanup_after_a_close_waits_for_a_group_without_the_image() {
    let all = hosts(2, |_| None);
    let source = &all[0].fs;
    let destination = &all[1].fs.volume;
    let image = Image::fragmented(source, 1, 100);
    let name = lock_names::inode(image.ino());
    let group = destination.sb().ag_of(image.kind_at(1).data().expect("data")).expect("a group");
    let _slow_to_come = destination.locks.hold(&lock_names::group(group), Mode::Ex).expect("lock");
    source.close(image.file);
    let eventually = |holds: &dyn Fn() -> bool| (0..3000).inspect(|_| std::thread::sleep(Duration::from_millis(10))).any(|_| holds());
    assert!(eventually(&|| destination.locks.dump().iter().any(|lock| lock.name == lock_names::group(group) && lock.asked_down)));
    assert!(eventually(&|| destination.locks.try_want(&name, Mode::Ex).is_ok()));
}

/// Creates files until no metadata block is left for this use.
fn use_up_metadata(fs: &Arc<Fs>, meta_use: MetaUse) {
    let root = fs.volume.sb().root_ino;
    for n in 0.. {
        let created = fs.run(|tx| {
            tx.meta_use = meta_use;
            op::create(tx, root, format!("{meta_use:?}{n}").as_bytes(), 0o644, 0, &Cred::default())
        });
        if matches!(created, Err(FsError::NoSpace)) {
            return;
        }
        created.expect("create");
    }
}

fn discard_alternate_blocks(fs: &Arc<Fs>, image: &mut Image, blocks: std::ops::Range<usize>) {
    for block in blocks.step_by(2) {
        fs.fallocate_wait(&image.file, 3, block as u64 * BLOCK_U64, BLOCK_U64).unwrap_or_else(|error| panic!("block {block}: {error}"));
        image.content[block] = 0;
    }
}

#[test]
fn discards_and_truncations_succeed_without_any_metadata_block() {
    let disk = fresh();
    let fs = mounted(&(disk.clone() as Arc<dyn Disk>), 1);
    let mut image = Image::full(&fs, "image", 8);
    let mut shared = Image::full(&fs, "shared", 4);
    discard_alternate_blocks(&fs, &mut shared, 1..1000);
    let snapshot = shared.snapshot("first");
    leave_free(&fs, 0);
    use_up_metadata(&fs, MetaUse::Growth);
    discard_alternate_blocks(&fs, &mut image, 1..1000);
    assert_eq!(image.kind_at(999).data(), None, "the reserve was not used for the leaves");

    use_up_metadata(&fs, MetaUse::Unmapping);
    discard_alternate_blocks(&fs, &mut image, 1001..1400);
    assert!(image.kind_at(1399).data().is_some() && image.is_intact(), "the last discards have not written zeroes instead");
    assert!(matches!(fs.fallocate_wait(&shared.file, 3, 0, BLOCK_U64), Err(FsError::NoSpace)) && shared.is_intact());
    fs.io.truncate(&shared.file.inode, 0, false, Wait::Yes).expect("the truncation");
    assert!(has_content(&fs, snapshot, &shared.content));
    assert_clean(&fs, &disk, 0);
}
