//! Defragmentation, on request, beside writes and crashes.

use crate::error::FsError;
use crate::file::tests::image_for_tests::{Image, MIB, defragment, has_content, watched_mount};
use crate::file::tests::versions_tests::{assert_clean, assert_no_errors};
use crate::file::tests::{fresh, make, mounted_slowly, power_cut, recorded, replayed, write};
use crate::metadata::inode;
use crate::metadata::rule::Rule;
use crate::testkit::Request;
use luna_format::{BLOCK_BYTES, BLOCK_U64};
use luna_lun::recording::Event;
use luna_lun::{Disk, Durability};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

#[test]
fn a_defragmented_image_is_contiguous_and_costs_what_was_announced() {
    let (kit, lun, fs) = watched_mount();
    let image = Image::fragmented(&fs, 12, 5);
    let snapshot = image.snapshot("second");
    let times = || fs.run(|tx| inode::get(tx, image.ino())).map(|i| (i.mtime_ns, i.ctime_ns)).expect("inode");
    let before = image.fragmentation();
    lun.take();
    assert!(image.is_intact());
    assert_eq!(lun.take().iter().filter(|request| matches!(request, Request::Read(..))).count() as u64, before.read_requests);
    assert_eq!((before.extents, before.data_bytes, before.fragmented_bytes, before.shared_bytes), (1230, 12 * MIB, 12 * MIB, 12 * MIB));

    let (old_times, (_, free)) = (times(), fs.volume.space());
    assert_eq!(defragment(&fs, image.ino()), 12 * MIB);
    let after = image.fragmentation();
    assert!(after.read_requests == 12 && after.extents <= 2 && after.fragmented_bytes == 0, "{after:?}");
    assert!((12 * 256..12 * 256 + 30).contains(&(free - fs.volume.space().1)));
    assert_eq!(times(), old_times);
    assert_eq!(defragment(&fs, image.ino()), 0);
    assert!(image.is_intact() && has_content(&fs, snapshot, &image.content));
    std::assert_matches!(fs.defragmenter().defragment(snapshot, 0), Err(FsError::Invalid(_)));
    assert_clean(&fs, &kit.disk, 0);
}

#[test]
fn a_thin_file_without_snapshots_keeps_its_holes() {
    let (kit, _lun, fs) = watched_mount();
    let mut images = ["a", "b"].map(|name| Image::thin(&fs, name, 2));
    // Written backward and in turns, so that no block follows the one before it.
    for block in (0..400).rev().filter(|block| block % 50 < 40) {
        images.iter_mut().for_each(|image| image.write(block, block as u8 | 1));
    }
    let [image, other] = &images;
    let blocks = || fs.run(|tx| inode::get(tx, image.ino())).expect("inode").blocks;
    let before = blocks();
    assert_eq!(defragment(&fs, image.ino()), 320 * BLOCK_U64);
    assert!(image.fragmentation().extents <= 9 && blocks() <= before);
    assert!(image.is_intact() && other.is_intact());
    assert_clean(&fs, &kit.disk, 0);
    let snapshot = image.snapshot("first");
    assert!(has_content(&fs, snapshot, &image.content));
    assert_clean(&fs, &kit.disk, 0);
}

fn is_window_copy(request: &Request) -> bool {
    matches!(request, Request::Write(_, MIB))
}

/// Returns whether the writes survive that a VM makes between the copy of a window and the change of its mapping.
fn writes_during_the_copy_survive(left_out: Option<Rule>) -> bool {
    let (kit, lun, fs) = watched_mount();
    left_out.into_iter().for_each(|rule| fs.disable_rule(rule));
    let mut image = Image::fragmented(&fs, 1, 8);
    let (vm, file) = (Arc::clone(&fs), Arc::clone(&image.file));
    // An overwrite and a copy-on-write. They would wait for ever if the copy had the image to itself.
    lun.once(is_window_copy, move || {
        [9, 100].into_iter().for_each(|block| _ = write(&vm, &file, block * BLOCK_U64, &[222; BLOCK_BYTES]).expect("write"))
    });
    let moved = defragment(&fs, image.ino());
    assert!(left_out.is_some() || moved == MIB - 2 * BLOCK_U64, "{moved}");
    image.content[9] = 222;
    image.content[100] = 222;
    assert_clean(&fs, &kit.disk, 0);
    image.is_intact()
}

#[test]
fn a_vm_writes_while_its_image_is_copied() {
    assert!(writes_during_the_copy_survive(None));
    assert!(!writes_during_the_copy_survive(Some(Rule::KeepBlocksWrittenDuringMove)));
}

/// The same for a write of partial blocks, which needs the exclusive I/O lock.
fn exclusive_write_survives(left_out: Option<Rule>) -> bool {
    let (kit, lun, fs) = watched_mount();
    left_out.into_iter().for_each(|rule| fs.disable_rule(rule));
    let mut image = Image::fragmented(&fs, 1, 8);
    let (vm, file) = (Arc::clone(&fs), Arc::clone(&image.file));
    let (sender, writer) = std::sync::mpsc::channel();
    lun.once(is_window_copy, move || {
        let inode = Arc::clone(&file.inode);
        sender.send(std::thread::spawn(move || write(&vm, &file, 9 * BLOCK_U64 + 1, &[222; 100]))).expect("the test waits");
        while !inode.io_lock.is_wanted() {
            std::thread::yield_now();
        }
    });
    assert_eq!(defragment(&fs, image.ino()), MIB);
    writer.recv().expect("started").join().expect("no panic").expect("write");
    let has_survived = fs.io.read_wait(&image.file, 9 * BLOCK_U64 + 1, 100).expect("read") == [222; 100];
    image.write(9, 1);
    assert!(image.is_intact());
    assert_clean(&fs, &kit.disk, 0);
    has_survived
}

#[test]
fn an_exclusive_operation_makes_the_copy_start_again() {
    assert!(exclusive_write_survives(None));
    assert!(!exclusive_write_survives(Some(Rule::AbandonInterruptedMove)));
}

#[test]
fn concurrent_writes_discards_and_snapshots_lose_nothing() {
    let disk = fresh();
    let fs = mounted_slowly(&(disk.clone() as Arc<dyn Disk>), 1);
    let mut image = Image::fragmented(&fs, 2, 8);
    let (ino, is_done) = (image.ino(), AtomicBool::new(false));
    let mut snapshots = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Acquire) {
                defragment(&fs, ino);
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
        });
        let mut rng = fastrand::Rng::with_seed(4);
        for day in 0..12 {
            snapshots.push((image.snapshot(&day.to_string()), image.content.clone()));
            image.scatter(&mut rng, 60);
            let block = rng.usize(..image.content.len());
            fs.fallocate_wait(&image.file, 3, block as u64 * BLOCK_U64, BLOCK_U64).expect("punch");
            image.content[block] = 0;
        }
        is_done.store(true, Ordering::Release);
    });
    assert!(fs.defragmenter().counts().moved_bytes > 0);
    assert!(image.is_intact() && snapshots.iter().all(|(snapshot, content)| has_content(&fs, *snapshot, content)));
    assert_clean(&fs, &disk, 0);
}

/// Returns whether the image is intact after a power failure at each request of a defragmentation.
fn survives_every_power_failure(left_out: Option<Rule>, is_in_place: bool) -> bool {
    let (base, recording, fs) = recorded(false);
    fs.defragmenter().disable_daily_pass();
    left_out.into_iter().for_each(|rule| fs.disable_rule(rule));
    let image = Image::fragmented(&fs, 2, if is_in_place { 32 } else { 4 });
    if is_in_place {
        image.delete("first");
    }
    fs.fsync(&image.file).expect("fsync");
    fs.volume.checkpoint().expect("checkpoint");
    let begin = recording.events();
    let filler = make(&fs, "filler");
    assert_eq!(defragment(&fs, image.ino()), if is_in_place { 16 * BLOCK_U64 } else { 2 * MIB });
    fs.volume.reclaim_all().expect("reclaim");
    // Other data takes the old blocks.
    let file = crate::file::tests::open(&fs, filler, libc::O_WRONLY | libc::O_DIRECT);
    write(&fs, &file, 0, &vec![0xEE; MIB as usize]).expect("write");
    fs.volume.checkpoint().expect("checkpoint");
    let log = recording.log();
    let mut rng = fastrand::Rng::with_seed(5);
    (begin..=log.len()).flat_map(|cut| [cut; 3]).all(|cut| {
        let after = power_cut(&base, &log[..cut], &mut rng);
        let (_, then) = replayed(Arc::clone(&after));
        assert_no_errors(&then, &after, 0, cut);
        has_content(&then, image.ino(), &image.content)
    })
}

#[test]
fn a_power_failure_during_a_defragmentation_loses_nothing() {
    for is_in_place in [false, true] {
        assert!(survives_every_power_failure(None, is_in_place));
        assert!(!survives_every_power_failure(Some(Rule::FlushBeforeMove), is_in_place));
    }
}

#[test]
fn copies_of_durable_data_bypass_the_write_cache() {
    let (_base, recording, fs) = recorded(false);
    let image = Image::fragmented(&fs, 1, 8);
    let clone = make(&fs, "clone");
    fs.snapshots().clone_image(image.ino(), clone).expect("clone");
    let inline = crate::file::tests::open(&fs, make(&fs, "inline"), libc::O_RDWR | libc::O_DIRECT);
    write(&fs, &inline, 0, &[7; 100]).expect("write");
    let check = |what: &str, copy: &dyn Fn()| {
        let begin = recording.events();
        copy();
        let is_data = |data: &[u8]| data[0] != 0 && data[..100] == [data[0]; 100];
        let durability = |event: &Event| match event {
            Event::Write { data, durability, .. } if is_data(data) => Some(*durability),
            _ => None,
        };
        assert_eq!(recording.log()[begin..].iter().find_map(durability), Some(Durability::Fua), "{what}");
    };
    check("a partial write", &|| _ = write(&fs, &image.file, 512, &[9; 512]).expect("write"));
    check("defragmentation", &|| _ = defragment(&fs, image.ino()));
    check("a split", &|| _ = fs.snapshots().copy_all_inherited(clone));
    check("inline data", &|| _ = write(&fs, &inline, MIB, &[9; 512]).expect("write"));
}
