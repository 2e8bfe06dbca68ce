//! The extent cache of a mount under a limit that its images exceed.

use crate::file::WriteOptions;
use crate::file::tests::image_for_tests::{Image, settle, watched_mount};
use crate::file::tests::versions_tests::assert_clean;
use crate::file::tests::{fresh, mounted_through, seek_to};
use crate::mount::{Fs, Rounds};
use crate::testkit::slow::{LateQueue, SlowDisk};
use crate::testkit::{HookDisk, Request};
use luna_format::BLOCK_U64;
use luna_lun::Disk;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// An image with one extent for each block, none of which is cached.
fn aged(fs: &Arc<Fs>, name: &str, mib: u64) -> Image {
    let mut image = Image::full(fs, name, mib);
    image.snapshot(&format!("{name}@first"));
    (1..image.content.len()).step_by(2).for_each(|block| image.write(block, 200));
    image.file.inode.invalidate();
    image
}

/// Reads a block, and returns whether that needed the extent tree.
fn misses(image: &Image, block: usize) -> bool {
    let is_cached = crate::file::FileIo::cached_mapping(&image.file.inode, block as u64, block as u64 + 1).is_some();
    let data = image.fs.io.read_wait(&image.file, block as u64 * BLOCK_U64, 4096).expect("read");
    assert_eq!(data[0], image.content[block]);
    !is_cached
}

#[test]
fn a_cached_extent_takes_at_most_20_bytes_until_its_file_is_closed() {
    let (_kit, _lun, fs) = watched_mount();
    let image = aged(&fs, "image", 8);
    assert!(image.is_intact());
    let bytes = fs.cache_use().extent_bytes;
    assert!((16 * 2048..=20 * 2048).contains(&bytes), "{bytes}");
    fs.close(image.file);
    settle(&fs);
    assert_eq!(fs.cache_use().extent_bytes, 0);
}

fn evict_during_reads(lun: &Arc<HookDisk>, fs: Arc<Fs>, count: u32) {
    fs.volume.meta.lock().evict(0);
    if count > 0 {
        let next = Arc::clone(lun);
        lun.once(|request| matches!(request, Request::Read(..)), move || evict_during_reads(&next, fs, count - 1));
    }
}

#[test]
fn a_read_succeeds_even_if_its_tree_nodes_keep_being_evicted() {
    let (_kit, lun, fs) = watched_mount();
    let image = aged(&fs, "image", 2);
    fs.volume.checkpoint().expect("checkpoint");
    evict_during_reads(&lun, Arc::clone(&fs), 200);
    assert!(misses(&image, 100));
    assert!(lun.is_done());
}

#[test]
fn hot_leaves_outlast_an_idle_image_and_cold_reads_of_their_own() {
    let (_kit, _lun, fs) = watched_mount();
    let idle = aged(&fs, "idle", 1);
    let busy = aged(&fs, "busy", 16);
    fs.limit_extent_cache(20_000);
    assert!(idle.is_intact());
    let mut rng = fastrand::Rng::with_seed(1);
    let mut hot_misses = 0;
    for _ in 0..500 {
        hot_misses += [10, 2000, 4000].into_iter().filter(|block| misses(&busy, *block)).count();
        misses(&busy, rng.usize(..4096));
        assert!(fs.cache_use().extent_bytes <= 20_000);
    }
    assert_eq!(hot_misses, 3);
    assert!(misses(&idle, 0));
    fs.limit_extent_cache(5000);
    settle(&fs);
    assert!((1..=5000).contains(&fs.cache_use().extent_bytes), "a lower limit takes effect without I/O");
}

#[test]
fn a_search_keeps_what_it_has_read_although_the_cache_is_full() {
    let (_kit, _lun, fs) = watched_mount();
    let other = aged(&fs, "other", 8);
    let image = aged(&fs, "image", 2);
    fs.limit_extent_cache(20_000);
    assert!(other.is_intact());
    let before = fs.volume.runs.load(Ordering::Relaxed);
    (0..512).for_each(|block| assert_eq!(seek_to(&fs, &image.file, block * BLOCK_U64, true).expect("seek"), Some(block * BLOCK_U64)));
    assert!(fs.volume.runs.load(Ordering::Relaxed) - before < 50);
}

#[test]
fn random_misses_are_reported_when_they_last_but_those_of_a_backup_are_not() {
    let (_kit, _lun, fs) = watched_mount();
    let image = aged(&fs, "image", 16);
    fs.limit_extent_cache(5000);
    let before = fs.cache_use().misses;
    assert!(image.is_intact());
    assert!(fs.cache_use().misses - before <= 1);
    let mut rng = fastrand::Rng::with_seed(1);
    for minute in 1..=5 {
        assert_eq!(fs.cache_use().lasting_miss_percent, 0);
        (0..900).for_each(|_| _ = misses(&image, rng.usize(..4096)));
        fs.round(&mut Rounds::default(), Duration::from_secs(60 * minute)).expect("round");
    }
    assert!(fs.cache_use().lasting_miss_percent > 70, "{:?}", fs.cache_use());
}

#[test]
fn images_work_with_a_cache_that_keeps_nothing() {
    let (kit, _lun, fs) = watched_mount();
    fs.limit_extent_cache(0);
    let mut image = aged(&fs, "image", 4);
    image.snapshot("second");
    image.scatter(&mut fastrand::Rng::with_seed(1), 500);
    image.delete("image@first");
    assert!(image.is_intact());
    assert_clean(&fs, &kit.disk, 0);
}

/// Counts the reads that a thread waits for. Without read-ahead, there is one for each leaf.
#[test]
fn a_batch_of_writes_reads_its_leaves_together_and_lasting_misses_are_reported() {
    let disk = fresh();
    let blocking = HookDisk::new(Arc::clone(&disk));
    let queue = Arc::new(LateQueue::new(disk, Duration::from_micros(200)));
    let fs = mounted_through(&(Arc::new(SlowDisk(Arc::clone(&blocking) as Arc<dyn Disk>)) as Arc<dyn Disk>), queue, 1);
    let mut image = aged(&fs, "image", 24);
    assert!(image.is_intact());
    let mut reads = 0;
    for minute in 1..=5 {
        assert_eq!(fs.cache_use().lasting_miss_percent, 0);
        for _ in 0..25 {
            image.snapshot(&format!("{}", fs.volume.journal.running()));
            fs.volume.checkpoint().expect("checkpoint");
            fs.volume.meta.lock().evict(0);
            blocking.take();
            let (sender, replies) = std::sync::mpsc::channel();
            for block in (0..32).map(|n| n * 192) {
                let sender = sender.clone();
                fs.io.write(&image.file, block as u64 * BLOCK_U64, &[7; 4096], WriteOptions::default(), move |got| drop(sender.send(got)));
                image.content[block] = 7;
            }
            (0..32).for_each(|_| _ = replies.recv().expect("a reply").expect("write"));
            reads += blocking.take().iter().filter(|request| matches!(request, Request::Read(..))).count();
        }
        fs.round(&mut Rounds::default(), Duration::from_secs(60 * minute)).expect("round");
    }
    assert!(reads / 125 < 12, "{reads} reads for 125 batches");
    assert!(fs.cache_use().lasting_miss_percent > 0, "{:?}", fs.cache_use());
    assert!(image.is_intact());
}
