//! Compares files with byte arrays: random reads, writes, truncations and holes, with dropped caches, remounts and crashes.

mod aging_tests;
mod appends_tests;
mod cache_tests;
mod compaction_tests;
mod crowded_tests;
mod defrag_pass_tests;
mod defrag_tests;
mod durability_tests;
mod filling_tests;
mod first_write_tests;
mod hosts_tests;
mod image_for_tests;
mod inline_tests;
mod log_tests;
mod mtime_tests;
mod passthrough_tests;
mod sector_tests;
mod seek_tests;
mod space_tests;
mod stuck_tests;
mod undelete_tests;
pub(crate) mod versions_tests;
mod zeroes_tests;

use crate::error::FsError;
use crate::file::seek::Search;
use crate::file::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, WriteOptions};
use crate::file::{OpenFile, OpenMode};
use crate::metadata::{extent, inode};
use crate::mount::Fs;
use crate::op::{self, Cred};
use crate::testkit::VOLUME;
use crate::testkit::slow::{LateQueue, SlowDisk};
use crate::volume::{NoCluster, Volume, VolumeConfig, Wait, refresh_hints};
use luna_dlm::{LockCache, PosixClient};
use luna_fsck::mkfs;
use luna_journal::{InFlightWrites, Journal, ReplayProof};
use luna_label::superblock;
use luna_lun::memory::MemoryDisk;
use luna_lun::recording::{Event, RecordingDisk};
use luna_lun::{DataQueue, Disk, Durability, InlineQueue};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Duration;

const ROOM: u64 = 3 << 20;

pub(crate) fn mounted(disk: &Arc<dyn Disk>, incarnation: u64) -> Arc<Fs> {
    mounted_through(disk, Arc::new(InlineQueue::new(Arc::clone(disk))), incarnation)
}

/// Like [`mounted`], with a disk that is never quick, and whose requests complete in any order.
pub(crate) fn mounted_slowly(disk: &Arc<dyn Disk>, incarnation: u64) -> Arc<Fs> {
    let queue = LateQueue::new(Arc::clone(disk), Duration::from_micros(200));
    mounted_through(&(Arc::new(SlowDisk(Arc::clone(disk))) as Arc<dyn Disk>), Arc::new(queue), incarnation)
}

fn mounted_through(disk: &Arc<dyn Disk>, queue: Arc<dyn DataQueue>, incarnation: u64) -> Arc<Fs> {
    let (id, sb) = superblock::read_superblock(&**disk).expect("superblock");
    let journal = Journal::open(Arc::clone(disk), id, sb.journal_region(0), 0, incarnation).expect("journal");
    let locks = LockCache::local();
    let parts = VolumeConfig {
        sb,
        id,
        slot: 0,
        epoch: incarnation,
        disk: Arc::clone(disk),
        queue,
        journal,
        locks: Arc::clone(&locks),
        cluster: Arc::new(NoCluster),
        discard: false,
    };
    let volume = Volume::new(parts);
    refresh_hints(&volume);
    let fs = Fs::new(volume, PosixClient::local(), Arc::new(|_| ()));
    locks.set_hooks(fs.hooks());
    fs
}

pub(crate) fn fresh() -> Arc<MemoryDisk> {
    let disk = Arc::new(MemoryDisk::new(256 << 20));
    let options = mkfs::MkfsOptions {
        label: "test".into(),
        slots: 2,
        volume: VOLUME,
        hash_key: [3; 16],
        link_secret: [4; 32],
        now_ns: 1_700_000_000_000_000_000,
    };
    mkfs::run(&*disk, &options, &mut |_, _| {}).expect("mkfs");
    disk
}

pub(crate) fn make(fs: &Fs, name: &str) -> u64 {
    let root = fs.volume.sb().root_ino;
    fs.run(|tx| op::create(tx, root, name.as_bytes(), 0o644, 0, &Cred::default())).expect("create").ino
}

pub(crate) fn open(fs: &Arc<Fs>, ino: u64, flags: i32) -> Arc<OpenFile> {
    fs.open(ino, OpenMode::from_flags(flags), Wait::Yes).expect("open").expect("waited")
}

pub(crate) fn write(fs: &Arc<Fs>, f: &OpenFile, at: u64, data: &[u8]) -> Result<u32, FsError> {
    let (tx, rx) = mpsc::channel();
    fs.io.write(f, at, data, WriteOptions::default(), move |r: Result<u32, FsError>| drop(tx.send(r)));
    rx.recv().expect("answered")
}

/// lseek(2) with SEEK_DATA or SEEK_HOLE.
pub(super) fn seek_to(fs: &Fs, f: &OpenFile, offset: u64, data: bool) -> Result<Option<u64>, FsError> {
    fs.io.seek(&f.inode, Search { offset, data }, Wait::Yes, &|| true)
}

/// A file and its expected content.
pub(super) struct Pair {
    pub(super) ino: u64,
    pub(super) bytes: Vec<u8>,
}

impl Pair {
    pub(super) fn put(&mut self, at: usize, data: &[u8]) {
        if self.bytes.len() < at + data.len() {
            self.bytes.resize(at + data.len(), 0);
        }
        self.bytes[at..at + data.len()].copy_from_slice(data);
    }

    fn check(&self, fs: &Arc<Fs>, f: &OpenFile, at: u64, len: u32) {
        let got = fs.io.read_wait(f, at, len).expect("read");
        let from = (at as usize).min(self.bytes.len());
        let to = (at as usize + len as usize).min(self.bytes.len());
        assert!(got == self.bytes[from..to], "read of {len} at {at}: first difference {:?}", first_difference(&got, &self.bytes[from..to]));
    }

    pub(super) fn check_all(&self, fs: &Arc<Fs>) {
        let f = open(fs, self.ino, libc::O_RDONLY);
        let mut at = 0;
        while at <= self.bytes.len() as u64 {
            self.check(fs, &f, at, 1 << 20);
            at += 1 << 20;
        }
        assert_eq!(fs.run(|tx| op::getattr(tx, self.ino)).expect("stat").size, self.bytes.len() as u64);
        fs.close(f);
    }
}

fn first_difference(a: &[u8], b: &[u8]) -> (usize, usize, Option<usize>) {
    (a.len(), b.len(), a.iter().zip(b).position(|(x, y)| x != y))
}

/// One random operation. Writes use the byte `fill`.
pub(super) fn step(fs: &Arc<Fs>, p: &mut Pair, rng: &mut fastrand::Rng, fill: u8) {
    let flags = [libc::O_RDWR, libc::O_RDWR | libc::O_DIRECT, libc::O_WRONLY, libc::O_RDWR | libc::O_APPEND][rng.usize(..4)];
    let f = open(fs, p.ino, flags);
    let small = rng.u8(..4) == 0;
    let limit = if small { 6000 } else { ROOM };
    let mut at = rng.u64(..limit);
    let most = if rng.bool() { 9000 } else { 300_000 };
    let mut len = rng.u64(1..=most);
    if rng.bool() {
        let unit = if rng.bool() { 4096 } else { 512 };
        (at, len) = (at / unit * unit, len.next_multiple_of(unit));
    }
    match rng.u8(..22) {
        20.. => {
            // truncate inside a block, then write past the new end
            let cut = rng.usize(..=p.bytes.len());
            fs.io.truncate(&f.inode, cut as u64, false, Wait::Yes).expect("truncate");
            p.bytes.truncate(cut);
            let at = cut + rng.usize(..6000);
            let n = rng.usize(1..5000);
            let g = open(fs, p.ino, libc::O_RDWR);
            assert_eq!(write(fs, &g, at as u64, &vec![fill; n]).expect("write") as usize, n);
            p.put(at, &vec![fill; n]);
            fs.close(g);
        }
        0..8 => {
            let data: Vec<u8> = (0..len).map(|i| if i % 7 == 3 { 0 } else { fill }).collect();
            assert_eq!(write(fs, &f, at, &data).expect("write") as usize, data.len());
            let at = if flags & libc::O_APPEND != 0 { p.bytes.len() } else { at as usize };
            p.put(at, &data);
        }
        8..12 => p.check(fs, &f, at, len as u32),
        12 => {
            fs.io.truncate(&f.inode, at, false, Wait::Yes).expect("truncate");
            p.bytes.resize(at as usize, 0);
        }
        13 => {
            fs.io.fallocate(&f.inode, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE, at, len, Wait::Yes).expect("punch");
            let end = p.bytes.len().min((at + len) as usize);
            p.bytes[end.min(at as usize)..end].fill(0);
        }
        14 => {
            fs.io.fallocate(&f.inode, FALLOC_ZERO_RANGE, at, len, Wait::Yes).expect("zero range");
            p.put(at as usize, &vec![0; len as usize]);
        }
        15 => {
            let keep = if rng.bool() { FALLOC_KEEP_SIZE } else { 0 };
            fs.io.fallocate(&f.inode, keep, at, len, Wait::Yes).expect("fallocate");
            if keep == 0 && p.bytes.len() < (at + len) as usize {
                p.bytes.resize((at + len) as usize, 0);
            }
        }
        16 => seek(fs, p, &f, at),
        17 => drop(fs.io.sync_file(&f.inode, rng.bool(), Wait::Yes, &Default::default()).expect("fsync")),
        18 => {
            fs.volume.checkpoint().expect("checkpoint");
            fs.volume.meta.lock().evict(0);
        }
        _ => f.inode.invalidate(),
    }
    fs.close(f);
}

/// Data must not be reported as a hole.
fn seek(fs: &Arc<Fs>, p: &Pair, f: &OpenFile, at: u64) {
    let size = p.bytes.len() as u64;
    match seek_to(fs, f, at, false) {
        Ok(Some(hole)) => {
            assert!(hole >= at && hole <= size);
            if hole < size && hole % 4096 == 0 {
                let end = (hole as usize + 4096).min(p.bytes.len());
                assert!(p.bytes[hole as usize..end].iter().all(|b| *b == 0), "a hole with bytes at {hole}");
            }
        }
        Err(FsError::NoSuchOffset) => assert!(at >= size),
        other => panic!("{other:?}"),
    }
    match seek_to(fs, f, at, true) {
        Ok(Some(data)) => assert!(p.bytes[at as usize..data as usize].iter().all(|b| *b == 0), "data skipped before {data}"),
        Err(FsError::NoSuchOffset) => assert!(p.bytes.iter().skip(at as usize).all(|b| *b == 0)),
        other => panic!("{other:?}"),
    }
}

#[test]
fn files_agree_with_byte_arrays() {
    for seed in 0..8 {
        let disk: Arc<dyn Disk> = fresh();
        let mut rng = fastrand::Rng::with_seed(seed);
        let mount = if seed % 2 == 0 { mounted } else { mounted_slowly };
        let mut fs = mount(&disk, 1);
        let mut pairs: Vec<Pair> = (0..3).map(|n| Pair { ino: make(&fs, &format!("f{n}")), bytes: Vec::new() }).collect();
        for round in 0..3u64 {
            for n in 0..400 {
                let which = rng.usize(..pairs.len());
                step(&fs, &mut pairs[which], &mut rng, (n % 250) as u8 + 1);
            }
            let (from, to) = (rng.usize(..3), rng.usize(..3));
            if from != to {
                copy(&fs, &mut pairs, from, to, &mut rng);
            }
            fs.shutdown().expect("shutdown");
            fs.volume.journal.close().expect("clean");
            fs = mount(&disk, 2 + round);
            pairs.iter().for_each(|p| p.check_all(&fs));
        }
        empty(&fs, &pairs);
    }
}

fn copy(fs: &Arc<Fs>, pairs: &mut [Pair], from: usize, to: usize, rng: &mut fastrand::Rng) {
    let (a, b) = (open(fs, pairs[from].ino, libc::O_RDONLY), open(fs, pairs[to].ino, libc::O_RDWR));
    let (at, target, len) = (rng.u64(..ROOM / 2), rng.u64(..ROOM / 2), rng.u64(1..ROOM));
    let n = fs.copy_range((&a, at), (&b, target), len, false).expect("copy") as usize;
    let left = (pairs[from].bytes.len() as u64).saturating_sub(at).min(len) as usize;
    assert_eq!(n, left);
    let data = pairs[from].bytes[(at as usize).min(pairs[from].bytes.len())..][..n].to_vec();
    pairs[to].put(target as usize, &data);
    fs.close(a);
    fs.close(b);
}

/// Files truncated to 0 use no blocks.
fn empty(fs: &Arc<Fs>, pairs: &[Pair]) {
    for p in pairs {
        let f = open(fs, p.ino, libc::O_RDWR);
        fs.io.truncate(&f.inode, 0, false, Wait::Yes).expect("truncate");
        assert_eq!(fs.run(|tx| op::getattr(tx, p.ino)).expect("stat").blocks512, 0);
        fs.close(f);
    }
}

/// `tar --sparse` does not read a file with fewer sectors than its size needs, or only what SEEK_DATA finds.
#[test]
fn data_takes_space() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted(&disk, 1);
    for (n, len) in [1, 100, 512, 513, 3840, 3841, 5000, 70_000].into_iter().enumerate() {
        let f = open(&fs, make(&fs, &format!("f{n}")), libc::O_RDWR);
        let attributes = || fs.run(|tx| Ok(fs.with_pending_writes(op::getattr(tx, f.ino())?))).expect("stat");
        let seek = |at, data| seek_to(&fs, &f, at, data);
        assert_eq!(write(&fs, &f, 0, &vec![7; len]).expect("write"), len as u32);
        let a = attributes();
        assert!(a.size == len as u64 && a.blocks512 >= a.size.div_ceil(512), "{len} bytes, perhaps only in memory: {a:?}");
        assert_eq!((seek(0, true).expect("data"), seek(0, false).expect("hole")), (Some(0), Some(len as u64)));
        let a = attributes();
        assert!(a.blocks512 >= a.size.div_ceil(512), "{len} bytes: {a:?}");
        // a hole behind the data begins with a block
        fs.io.truncate(&f.inode, 1 << 20, false, Wait::Yes).expect("truncate");
        let end = (len as u64).next_multiple_of(4096);
        assert!(!attributes().is_hole(), "{len} bytes and a hole: {:?}", attributes());
        assert_eq!(seek(0, false).expect("hole"), Some(end));
        std::assert_matches!(seek(end, true), Err(FsError::NoSuchOffset));
        fs.io.truncate(&f.inode, 0, false, Wait::Yes).expect("truncate");
        fs.io.truncate(&f.inode, 1 << 20, false, Wait::Yes).expect("truncate");
        assert!(attributes().is_hole(), "a hole takes no space: {:?}", attributes());
        fs.close(f);
    }
}

/// A zeroed range has its blocks, like an allocated one, also in a file that had none. What fits into the inode needs none.
#[test]
fn a_zeroed_range_is_allocated() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted(&disk, 1);
    for (n, (have, mode)) in [(0, 0), (10, 0), (10, FALLOC_KEEP_SIZE), (5000, 0)].into_iter().enumerate() {
        let mut pair = Pair { ino: make(&fs, &format!("f{n}")), bytes: vec![7; have] };
        let f = open(&fs, pair.ino, libc::O_RDWR);
        if have > 0 {
            write(&fs, &f, 0, &pair.bytes).expect("write");
        }
        let blocks = || fs.run(|tx| inode::get(tx, pair.ino)).expect("inode").blocks;
        if have <= 10 {
            fs.io.fallocate(&f.inode, FALLOC_ZERO_RANGE | mode, 1, 2000, Wait::Yes).expect("zero range");
            assert_eq!(blocks(), 0, "{have} bytes in the inode");
        }
        fs.io.fallocate(&f.inode, FALLOC_ZERO_RANGE | mode, 5, 1 << 20, Wait::Yes).expect("zero range");
        assert!(blocks() >= 256, "{have} bytes: {} blocks", blocks());
        fs.close(f);
        pair.bytes.truncate(if have <= 10 { 1 } else { 5 });
        pair.bytes.resize(if mode == 0 { 5 + (1 << 20) } else { have }, 0);
        pair.check_all(&fs);
    }
}

/// Regression test: the blocks were freed before new ones were requested. On a full volume, a guest that zeroed a part of its disk could lose the
/// space to another file. And a request for too much lost the data.
#[test]
fn a_zeroed_range_keeps_its_blocks() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted(&disk, 1);
    let mut pair = Pair { ino: make(&fs, "disk"), bytes: vec![7; 1 << 20] };
    let f = open(&fs, pair.ino, libc::O_RDWR);
    write(&fs, &f, 0, &pair.bytes).expect("write");
    fs.io.sync_file(&f.inode, false, Wait::Yes, &Default::default()).expect("fsync");
    let places = || -> Vec<_> {
        let runs = fs.run(|tx| extent::map_all(tx, pair.ino, 0, 256)).expect("map");
        runs.iter().flat_map(|r| (0..r.len).map(|n| r.kind.write_target().map(|at| at + n))).collect()
    };
    let before = places();
    assert!(before.len() == 256 && !before.contains(&None));
    std::assert_matches!(fs.fallocate_wait(&f, FALLOC_ZERO_RANGE, 10, 1 << 30), Err(FsError::NoSpace));
    pair.check_all(&fs);
    fs.fallocate_wait(&f, FALLOC_ZERO_RANGE, 10, 500_000).expect("zero range");
    assert_eq!(places(), before);
    pair.bytes[10..500_010].fill(0);
    pair.check_all(&fs);
    fs.close(f);
}

/// A request that cannot be met takes nothing, so that other files find their space.
#[test]
fn a_request_for_too_much_space_takes_none() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted(&disk, 1);
    let (f, g) = (open(&fs, make(&fs, "f"), libc::O_RDWR), open(&fs, make(&fs, "g"), libc::O_RDWR));
    assert_eq!(write(&fs, &f, 1 << 20, &[1; 8192]).expect("write"), 8192);
    fs.io.sync_file(&f.inode, false, Wait::Yes, &Default::default()).expect("fsync");
    let now = || (fs.run(|tx| inode::get(tx, f.ino())).map(|i| (i.size, i.blocks)).expect("inode"), fs.volume.space().1);
    let before = now();
    for mode in [0, FALLOC_KEEP_SIZE] {
        std::assert_matches!(fs.fallocate_wait(&f, mode, 0, 1 << 30), Err(FsError::NoSpace));
        assert_eq!(now(), before);
    }
    fs.fallocate_wait(&g, 0, 0, 100 << 20).expect("fallocate");
    fs.close(f);
    fs.close(g);
}

/// Allocation changes the file even if its size and data stay. So ctime and mtime must change, as on a local file system.
#[test]
fn allocation_updates_the_times() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted(&disk, 1);
    let f = open(&fs, make(&fs, "f"), libc::O_RDWR);
    write(&fs, &f, 0, &[1; 20_000]).expect("write");
    // with and without FALLOC_KEEP_SIZE; inside the file and across its end
    for (mode, at, len) in
        [(FALLOC_KEEP_SIZE, 0, 4096), (FALLOC_KEEP_SIZE, 16_384, 40_960), (0, 0, 8192), (0, 0, 100_000), (FALLOC_ZERO_RANGE, 0, 4096)]
    {
        let times = || fs.run(|tx| op::getattr(tx, f.inode.ino)).map(|a| (a.mtime_ns, a.ctime_ns)).expect("stat");
        let before = times();
        std::thread::sleep(Duration::from_millis(2));
        fs.io.fallocate(&f.inode, mode, at, len, Wait::Yes).expect("fallocate");
        let after = times();
        assert!(after.0 > before.0 && after.1 > before.1, "{mode} at {at} for {len}: {before:?} {after:?}");
    }
    fs.close(f);
}

/// Threads of one host write whole blocks of one repeated byte. So torn and lost writes are detected.
#[test]
fn threads_share_a_file() {
    share_a_file(&mounted(&(fresh() as Arc<dyn Disk>), 1));
    share_a_file(&mounted_slowly(&(fresh() as Arc<dyn Disk>), 1));
}

fn share_a_file(fs: &Arc<Fs>) {
    let ino = make(fs, "shared");
    std::thread::scope(|s| {
        for t in 0..4u64 {
            s.spawn(move || {
                let mut rng = fastrand::Rng::with_seed(t);
                let mut mine = [0u8; 64];
                for n in 0..400 {
                    let f = open(fs, ino, if rng.bool() { libc::O_RDWR | libc::O_DIRECT } else { libc::O_RDWR });
                    let slot = rng.u64(..64);
                    let block = slot * 4 + t;
                    match rng.u8(..8) {
                        0 => {
                            fs.io.fallocate(&f.inode, 3, block * 4096, 4096, Wait::Yes).expect("punch");
                            mine[slot as usize] = 0;
                        }
                        1 => {
                            // overwrite a part of the block; the rest must stay
                            let b = mine[slot as usize];
                            assert_eq!(write(fs, &f, block * 4096 + 100, &[b; 50]).expect("write"), 50);
                        }
                        2..5 => {
                            let b = (n % 255) as u8 + 1;
                            assert_eq!(write(fs, &f, block * 4096, &[b; 4096]).expect("write"), 4096);
                            mine[slot as usize] = b;
                        }
                        _ => {
                            let got = fs.io.read_wait(&f, block * 4096, 4096).expect("read");
                            let values: BTreeSet<u8> = got.iter().copied().collect();
                            assert!(got.is_empty() && mine[slot as usize] == 0 || values == BTreeSet::from([mine[slot as usize]]));
                        }
                    }
                    fs.close(f);
                }
            });
        }
    });
}

/// The disk after a power cut: has all writes up to the last flush, all forced writes, and some of the others.
pub(crate) fn power_cut(base: &MemoryDisk, log: &[Event], rng: &mut fastrand::Rng) -> Arc<MemoryDisk> {
    let disk = base.snapshot();
    let last = log.iter().rposition(|e| *e == Event::Flush).unwrap_or(0);
    RecordingDisk::replay(&log[..last], &disk).expect("replay");
    let lucky = rng.u8(..3);
    for e in &log[last..] {
        let forced = matches!(e, Event::Write { durability: Durability::Fua, .. });
        if forced || lucky == 1 || (lucky == 2 && rng.bool()) {
            RecordingDisk::replay(std::slice::from_ref(e), &disk).expect("replay");
        }
    }
    Arc::new(disk)
}

pub(crate) fn replayed(disk: Arc<MemoryDisk>) -> (Arc<dyn Disk>, Arc<Fs>) {
    let (_, sb) = superblock::read_superblock(&*disk).expect("superblock");
    let plan = luna_journal::plan(&*disk, VOLUME, sb.journal_region(0), sb.homes(), 0, ReplayProof::FirstMount).expect("plan");
    plan.replay(&*disk, &InFlightWrites::NONE).expect("replay");
    let now = luna_journal::inspect(&*disk, VOLUME, sb.journal_region(0), 0).expect("header");
    let disk: Arc<dyn Disk> = disk;
    let fs = mounted(&disk, now.incarnation);
    (disk, fs)
}

/// A copy of a [`fresh`] volume, mounted through a disk that records the requests. Also returns the first state.
pub(crate) fn recorded(is_slow: bool) -> (Arc<MemoryDisk>, Arc<RecordingDisk>, Arc<Fs>) {
    let base = fresh();
    let recording = Arc::new(RecordingDisk::new(Arc::new(base.snapshot())));
    let disk: Arc<dyn Disk> = recording.clone();
    let fs = if is_slow { mounted_slowly(&disk, 1) } else { mounted(&disk, 1) };
    (base, recording, fs)
}

/// After a crash, synced data is there. Other data may be old, new or zero, but never old data of another file.
#[test]
fn a_crash_keeps_what_was_synced_and_leaks_nothing() {
    const FOREIGN: u8 = 0xEE;
    for seed in 0..40 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (base, recording, fs) = recorded(seed % 2 != 0);
        // fill the blocks that the file will get with old data
        let old = open(&fs, make(&fs, "old"), libc::O_RDWR);
        for n in 0..12 {
            assert_eq!(write(&fs, &old, n << 20, &vec![FOREIGN; 1 << 20]).expect("write"), 1 << 20);
        }
        fs.io.sync_file(&old.inode, false, Wait::Yes, &Default::default()).expect("sync");
        fs.io.truncate(&old.inode, 0, false, Wait::Yes).expect("truncate");
        fs.volume.sync_all().expect("sync");
        fs.volume.reclaim(None).expect("reclaim");
        let mut p = Pair { ino: make(&fs, "f"), bytes: Vec::new() };
        let f = open(&fs, p.ino, libc::O_RDWR);
        for n in 0..rng.usize(1..30) {
            step(&fs, &mut p, &mut rng, (n % 100) as u8 + 1);
        }
        fs.io.sync_file(&f.inode, false, Wait::Yes, &Default::default()).expect("fsync");
        let synced = p.bytes.clone();
        let mark = recording.events();
        let later = rng.usize(1..12);
        for n in 0..later {
            step(&fs, &mut p, &mut rng, 101 + n as u8);
        }
        let log = recording.log();
        fs.stopping.store(true, Ordering::Release);
        let (_, then) = replayed(power_cut(&base, &log[..mark], &mut rng));
        Pair { ino: p.ino, bytes: synced.clone() }.check_all(&then);
        for _ in 0..6 {
            let cut = rng.usize(mark..=log.len());
            let (_, then) = replayed(power_cut(&base, &log[..cut], &mut rng));
            check_no_foreign_data(&then, p.ino, &synced, seed);
        }
    }
}

/// Each byte is the synced one, a later one, or zero.
fn check_no_foreign_data(fs: &Arc<Fs>, ino: u64, synced: &[u8], seed: u64) {
    let f = open(fs, ino, libc::O_RDONLY);
    let size = fs.run(|tx| op::getattr(tx, ino)).expect("stat").size;
    let mut at = 0;
    while at < size {
        for (i, b) in fs.io.read_wait(&f, at, 1 << 20).expect("read").iter().enumerate() {
            let at = at as usize + i;
            let before = synced.get(at).copied().unwrap_or(0);
            assert!(*b == before || *b == 0 || (101..=120).contains(b), "seed {seed}: byte {b:#x} at {at}");
        }
        at += 1 << 20;
    }
    fs.close(f);
}
