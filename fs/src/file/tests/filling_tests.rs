//! Ascending writes into the holes of a file that has its size already, as `qemu-img convert` and `qmrestore` send them.

use crate::error::FsError;
use crate::file::tests::first_write_tests::end;
use crate::file::tests::image_for_tests::{MIB, leave_free};
use crate::file::tests::{Pair, fresh, make, mounted_slowly, open, power_cut, recorded, replayed, seek_to, write};
use crate::file::{OpenFile, WriteOptions};
use crate::mount::Fs;
use crate::testkit::hosts::quiet_hosts;
use crate::volume::statfs;
use luna_format::{BLOCK_BYTES, BLOCK_U64};
use luna_lun::Disk;
use std::sync::Arc;
use std::sync::atomic::Ordering;

fn sized(fs: &Arc<Fs>, name: &str, flags: i32, bytes: u64) -> (Arc<OpenFile>, Pair) {
    let file = open(fs, make(fs, name), flags);
    fs.ftruncate(&file, bytes).expect("truncate");
    let expected = Pair { ino: file.ino(), bytes: vec![0; bytes as usize] };
    (file, expected)
}

/// A write replies before it drops its locks, and until then the buffer cannot open. This waits for that, so that tests can count.
fn write_when_idle(fs: &Arc<Fs>, file: &OpenFile, offset: u64, data: &[u8]) -> Result<u32, FsError> {
    while !file.inode.io_lock.has_appends() && file.inode.io_lock.is_shared() {
        std::thread::yield_now();
    }
    write(fs, file, offset, data)
}

fn put(fs: &Arc<Fs>, file: &OpenFile, expected: &mut Pair, offset: usize, data: &[u8]) {
    assert_eq!(write_when_idle(fs, file, offset as u64, data).expect("write") as usize, data.len());
    expected.put(offset, data);
}

fn put_at_once(fs: &Arc<Fs>, file: &OpenFile, expected: &mut Pair, offset: usize, data: &[u8]) {
    assert_eq!(write(fs, file, offset as u64, data).expect("write") as usize, data.len());
    expected.put(offset, data);
}

/// Writes every third block of a range. Returns how many of these writes were buffered.
fn fill(fs: &Arc<Fs>, file: &OpenFile, expected: &mut Pair, blocks: std::ops::Range<usize>) -> u64 {
    let before = fs.counters.buffered.load(Ordering::Relaxed);
    blocks.step_by(3).for_each(|block| put(fs, file, expected, block * BLOCK_BYTES, &[(block % 200) as u8 + 1; BLOCK_BYTES]));
    fs.counters.buffered.load(Ordering::Relaxed) - before
}

#[test]
fn filling_sends_nothing_keeps_its_holes_and_is_seen_by_another_host() {
    let hosts = quiet_hosts(2);
    let (a, b) = (&hosts[0], &hosts[1]);
    let (file, mut expected) = sized(&a.fs, "disk", libc::O_RDWR, 2 * MIB);
    fill(&a.fs, &file, &mut expected, 0..30);
    a.tap.take_requests();
    assert_eq!(fill(&a.fs, &file, &mut expected, 30..330), 100);
    assert_eq!(a.tap.take_requests(), "");
    expected.check_all(&b.fs);
    assert_eq!(seek_to(&a.fs, &file, 300 * BLOCK_U64, false).expect("seek"), Some(301 * BLOCK_U64));
    a.fs.close(file);
}

#[test]
fn direct_synchronous_descending_and_repeated_writes_are_not_buffered() {
    let fs = mounted_slowly(&(fresh() as Arc<dyn Disk>), 1);
    for (name, flags) in [("direct", libc::O_DIRECT), ("sync", libc::O_DSYNC)] {
        let (file, mut expected) = sized(&fs, name, libc::O_RDWR | flags, MIB);
        assert_eq!(fill(&fs, &file, &mut expected, 0..60), 0, "{name}");
    }
    let (file, mut expected) = sized(&fs, "guest", libc::O_RDWR, MIB);
    fs.fsync(&file).expect("fsync");
    assert_eq!(fill(&fs, &file, &mut expected, 0..60), 0, "a handle that has flushed");
    let (file, _) = sized(&fs, "fcntl", libc::O_RDWR, MIB);
    let options = WriteOptions { direct: true, ..WriteOptions::default() };
    for block in 0..20 {
        let (sender, reply) = std::sync::mpsc::channel();
        fs.io.write(&file, block * BLOCK_U64, &[1; BLOCK_BYTES], options, move |got| drop(sender.send(got)));
        reply.recv().expect("a reply").expect("write");
    }
    assert_eq!(fs.counters.buffered.load(Ordering::Relaxed), 0, "O_DIRECT from fcntl(2)");
    let (file, mut expected) = sized(&fs, "descending", libc::O_RDWR, MIB);
    assert_eq!((0..20).rev().map(|n| fill(&fs, &file, &mut expected, 3 * n..3 * n + 1)).sum::<u64>(), 0);
    assert_eq!(fill(&fs, &file, &mut expected, 0..60), 0, "overwrites");
}

#[test]
fn a_full_volume_is_reported_by_the_write() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted_slowly(&disk, 1);
    let (file, mut expected) = sized(&fs, "disk", libc::O_RDWR, 64 * MIB);
    leave_free(&fs, statfs(&fs.volume).blocks / 16 + 1500);
    let data = [7; 16 * BLOCK_BYTES];
    let refused = (0..64 * MIB).step_by(data.len() + BLOCK_BYTES).find_map(|offset| match write_when_idle(&fs, &file, offset, &data) {
        Ok(_) => {
            expected.put(offset as usize, &data);
            None
        }
        Err(error) => Some(error),
    });
    assert!(matches!(refused, Some(FsError::NoSpace)), "{refused:?}");
    assert!(fs.counters.buffered.load(Ordering::Relaxed) > 10);
    fs.fsync(&file).expect("fsync");
    expected.check_all(&fs);
    fs.close(file);
    end(&fs, &*disk);
}

/// The holes between them would need leaves after the reply.
#[test]
fn writes_into_preallocated_blocks_of_a_full_volume_are_not_buffered() {
    let fs = mounted_slowly(&(fresh() as Arc<dyn Disk>), 1);
    let (file, mut expected) = sized(&fs, "disk", libc::O_RDWR, MIB);
    fs.fallocate_wait(&file, 0, 0, MIB).expect("fallocate");
    leave_free(&fs, 100);
    assert_eq!(fill(&fs, &file, &mut expected, 0..60), 0);
}

/// The writes meet older data, end inside blocks, go back, and pass the end of the file.
#[test]
fn filling_mixes_with_other_writes_snapshots_and_power_cuts() {
    for seed in 0..18 {
        let is_racing = seed >= 12;
        let put = if is_racing { put_at_once } else { put };
        let mut rng = fastrand::Rng::with_seed(seed);
        let (base, recording, fs) = recorded(true);
        let (file, mut expected) = sized(&fs, "disk", libc::O_RDWR, 6 * MIB - seed % 2 * 700);
        (0..20).for_each(|_| put(&fs, &file, &mut expected, rng.usize(..5 << 20), &[250; 5000]));
        let mut snapshots = Vec::new();
        let mut offset = 0;
        while offset < 6 << 20 {
            let len = BLOCK_BYTES * rng.usize(1..8);
            put(&fs, &file, &mut expected, offset, &vec![rng.u8(1..200); len]);
            offset += len;
            match rng.u8(..80) {
                0 => put(&fs, &file, &mut expected, offset, &[201; 100]),
                1 => put(&fs, &file, &mut expected, offset - 50, &[202; 100]),
                2 => put(&fs, &file, &mut expected, offset - BLOCK_BYTES, &[203; BLOCK_BYTES]),
                3 => {
                    let snapshot = Pair { ino: make(&fs, &offset.to_string()), bytes: expected.bytes.clone() };
                    fs.snapshots().create(&[(file.ino(), snapshot.ino)]).expect("snapshot");
                    snapshots.push(snapshot);
                }
                4..40 => offset += BLOCK_BYTES * rng.usize(1..6),
                _ => {}
            }
        }
        assert!(is_racing || fs.counters.buffered.load(Ordering::Relaxed) > 100, "seed {seed}");
        fs.fsync(&file).expect("fsync");
        let (_, then) = replayed(power_cut(&base, &recording.log(), &mut rng));
        expected.check_all(&then);
        snapshots.iter().chain([&expected]).for_each(|pair| pair.check_all(&fs));
        fs.close(file);
        end(&fs, &*recording);
    }
}

#[test]
fn a_copy_that_shares_blocks_includes_what_its_source_has_buffered() {
    let fs = mounted_slowly(&(fresh() as Arc<dyn Disk>), 1);
    let source = open(&fs, make(&fs, "source"), libc::O_RDWR);
    let mut expected = Pair { ino: source.ino(), bytes: Vec::new() };
    (0..2).for_each(|n| put(&fs, &source, &mut expected, n << 20, &vec![9; 1 << 20]));
    fs.ftruncate(&source, 64 * MIB).expect("truncate");
    expected.bytes.resize(64 << 20, 0);
    fs.close(source);
    let reader = open(&fs, expected.ino, libc::O_RDONLY);
    let target = open(&fs, make(&fs, "target"), libc::O_RDWR);
    let copy = |range: std::ops::Range<u64>| {
        let mut offset = range.start;
        while offset < range.end {
            offset += fs.copy_range((&reader, offset), (&target, offset), range.end - offset, false).expect("copy");
        }
    };
    copy(0..2 * MIB);
    assert!(target.inode.is_partial_clone.load(Ordering::Acquire));
    let writer = open(&fs, expected.ino, libc::O_RDWR);
    fill(&fs, &writer, &mut expected, 512..530);
    assert!(fill(&fs, &writer, &mut expected, 2048..2090) > 0);
    copy(8 * MIB..9 * MIB);
    assert!(fs.io.read_wait(&target, 8 * MIB, 1 << 20).expect("read") == expected.bytes[8 << 20..9 << 20]);
}
