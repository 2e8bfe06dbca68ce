//! Writes of sectors that share their blocks, and write-through, on a slow LUN that completes them in any order.

use crate::file::mirror::{Mirror, ring::Content};
use crate::file::tests::first_write_tests::end;
use crate::file::tests::{fresh, make, mounted_through, open, power_cut, replayed, write};
use crate::file::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, OpenFile, WriteOptions};
use crate::metadata::rule::Rule;
use crate::mount::Fs;
use crate::testkit::hosts::hosts;
use crate::testkit::slow::LateQueue;
use crate::volume::Wait;
use luna_lun::memory::MemoryDisk;
use luna_lun::recording::RecordingDisk;
use luna_lun::{Disk, Durability, Geometry};
use parking_lot::RwLock;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Duration;

const SECTOR: usize = 512;
const SECTORS: usize = 512;
const DIRECT: i32 = libc::O_RDWR | libc::O_DIRECT;
const LONG: Duration = Duration::from_mins(1);

/// Refuses requests that split a sector. Writes that do not come through the queue, such as those of the journal, wait at the gate.
struct SectorDisk {
    disk: Arc<RecordingDisk>,
    sector_bytes: u32,
    gate: Arc<RwLock<()>>,
}

impl Disk for SectorDisk {
    fn geometry(&self) -> Geometry {
        Geometry { block_bytes: self.sector_bytes, ..self.disk.geometry() }
    }
    fn describe(&self) -> String {
        self.disk.describe()
    }
    fn is_quick(&self, _: Durability) -> bool {
        false
    }
    fn read_at(&self, buf: &mut [u8], offset: u64) -> luna_lun::Result<()> {
        self.disk.read_at(buf, offset)
    }
    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> luna_lun::Result<()> {
        assert!((offset | buf.len() as u64).is_multiple_of(self.sector_bytes.into()), "a write splits a sector");
        drop(self.gate.read());
        self.disk.write_at(buf, offset, durability)
    }
    fn flush(&self) -> luna_lun::Result<()> {
        self.disk.flush()
    }
    fn discard(&self, offset: u64, len: u64) -> luna_lun::Result<()> {
        self.disk.discard(offset, len)
    }
    fn write_zeroes(&self, offset: u64, len: u64) -> luna_lun::Result<()> {
        self.disk.write_zeroes(offset, len)
    }
}

/// A mount with a thin image, whose first half is written with ones.
struct Rig {
    base: Arc<MemoryDisk>,
    recording: Arc<RecordingDisk>,
    journal_gate: Arc<RwLock<()>>,
    fs: Arc<Fs>,
    file: Arc<OpenFile>,
}

impl Rig {
    fn new(sector_bytes: u32, broken: Option<Rule>) -> Self {
        let base = fresh();
        let recording = Arc::new(RecordingDisk::new(Arc::new(base.snapshot())));
        let journal_gate = Arc::<RwLock<()>>::default();
        let disk = |gate| Arc::new(SectorDisk { disk: Arc::clone(&recording), sector_bytes, gate }) as Arc<dyn Disk>;
        let queue = LateQueue::new(disk(Arc::default()), Duration::from_micros(300));
        let fs = mounted_through(&disk(Arc::clone(&journal_gate)), Arc::new(queue), 1);
        broken.into_iter().for_each(|rule| fs.io.disabled.insert(rule));
        let file = half_written_image(&fs);
        Self { base, recording, journal_gate, fs, file }
    }

    /// The content of the image after a power cut, of which the LUN has seen this many requests.
    fn after_power_cut(&self, requests: usize, rng: &mut fastrand::Rng) -> Vec<u8> {
        let (_, fs) = replayed(power_cut(&self.base, &self.recording.log()[..requests], rng));
        stamps(&fs, &open(&fs, self.file.ino(), libc::O_RDONLY))
    }

    /// Runs `work` while no batch of the journal can become durable. It must not wait for one.
    fn without_journal<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        // The first change of the tree and of the spare extent may have to wait for the journal.
        apply(&self.fs, &self.file, &[(200..201, 2), (208..224, 0)]);
        let closed_gate = self.journal_gate.write();
        let (sender, done) = mpsc::channel();
        std::thread::scope(|scope| {
            scope.spawn(|| sender.send(work()).is_ok());
            let result = done.recv_timeout(LONG);
            drop(closed_gate);
            result.expect("no wait for the journal")
        })
    }

    /// Flushes often enough for write-through to begin.
    fn commit_a_few_times(&self) {
        for _ in 0..4 {
            write(&self.fs, &self.file, 0, &[1; SECTOR]).expect("write");
            self.fs.fsync(&self.file).expect("fsync");
        }
    }
}

fn half_written_image(fs: &Arc<Fs>) -> Arc<OpenFile> {
    let file = open(fs, make(fs, "disk"), DIRECT);
    write(fs, &file, 0, &[1; SECTORS / 2 * SECTOR]).expect("write");
    fs.ftruncate(&file, (SECTORS * SECTOR) as u64).expect("truncate");
    fs.fsync(&file).expect("fsync");
    file
}

fn snapshot(fs: &Arc<Fs>, file: &OpenFile, name: &str) -> u64 {
    let target = make(fs, name);
    fs.snapshots().create(&[(file.ino(), target)]).expect("snapshot");
    target
}

/// The byte of which each sector consists.
fn stamps(fs: &Arc<Fs>, file: &OpenFile) -> Vec<u8> {
    let bytes = fs.io.read_wait(file, 0, (SECTORS * SECTOR) as u32).expect("read");
    assert!(bytes.chunks(SECTOR).all(|sector| sector.iter().all(|byte| *byte == sector[0])), "a sector is torn");
    bytes.into_iter().step_by(SECTOR).collect()
}

/// Sectors and their new stamp. 0 stands for a discard or a request to write zeroes.
type Change = (Range<usize>, u8);

/// Adjacent changes that cover a part of the image, in random order.
fn neighbors(rng: &mut fastrand::Rng) -> Vec<Change> {
    let mut changes = Vec::new();
    let mut start = rng.usize(..SECTORS / 2);
    while changes.len() < 24 && start < SECTORS {
        let longest = if rng.bool() { 4 } else { 20 };
        let end = SECTORS.min(start + rng.usize(1..longest));
        changes.push((start..end, if rng.u8(..12) == 0 { 0 } else { rng.u8(2..) }));
        start = end + rng.usize(..8) / 6;
    }
    rng.shuffle(&mut changes);
    changes
}

/// Runs the changes concurrently, and waits for all of them.
fn apply(fs: &Arc<Fs>, file: &OpenFile, changes: &[Change]) {
    let (sender, replies) = mpsc::channel();
    std::thread::scope(|scope| {
        for (sectors, stamp) in changes {
            let offset = (sectors.start * SECTOR) as u64;
            let len = sectors.len() * SECTOR;
            let sender = sender.clone();
            if *stamp == 0 {
                let mode = if sectors.end.is_multiple_of(2) { FALLOC_PUNCH_HOLE } else { FALLOC_ZERO_RANGE } | FALLOC_KEEP_SIZE;
                scope.spawn(move || sender.send(fs.fallocate_wait(file, mode, offset, len as u64)));
            } else {
                fs.io.write(file, offset, &vec![*stamp; len], WriteOptions::default(), move |got: Result<u32, _>| {
                    drop(sender.send(got.map(|written| assert_eq!(written as usize, len))));
                });
            }
        }
    });
    changes.iter().for_each(|_| replies.recv_timeout(LONG).expect("a reply").expect("success"));
}

/// Returns the first lost sector.
fn write_neighbors_and_cut_the_power(sector_bytes: u32, seed: u64, broken: Option<Rule>) -> Result<(), String> {
    let rig = Rig::new(sector_bytes, broken);
    let Rig { fs, file, .. } = &rig;
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut expected = stamps(fs, file);
    let mut snapshots = Vec::new();
    for round in 0..24 {
        if rng.u8(..3) == 0 {
            snapshots.push((snapshot(fs, file, &round.to_string()), expected.clone()));
        }
        let flushed = expected.clone();
        let flushed_at = rig.recording.events();
        let changes = neighbors(&mut rng);
        apply(fs, file, &changes);
        changes.iter().for_each(|(sectors, stamp)| expected[sectors.clone()].fill(*stamp));
        let check = |when: &str, found: Vec<u8>, old: &[u8]| match (0..SECTORS).find(|n| ![old[*n], expected[*n]].contains(&found[*n])) {
            Some(n) => Err(format!("seed {seed}, round {round}, {when}: sector {n} has {} instead of {}", found[n], expected[n])),
            None => Ok(()),
        };
        check("now", stamps(fs, file), &expected)?;
        fs.fsync(file).expect("fsync");
        let all = rig.recording.events();
        if round % 3 == 0 {
            check("after a cut among the writes", rig.after_power_cut(rng.usize(flushed_at..=all), &mut rng), &flushed)?;
            check("after a cut behind the flush", rig.after_power_cut(all, &mut rng), &expected)?;
        }
        if rng.bool() {
            rig.commit_a_few_times();
            expected[0] = 1;
        }
    }
    for (ino, content) in snapshots {
        let snapshot = open(fs, ino, libc::O_RDONLY);
        assert_eq!(stamps(fs, &snapshot), content, "seed {seed}: a snapshot has changed");
        fs.close(snapshot);
    }
    rig.fs.close(rig.file);
    end(&rig.fs, &*rig.recording);
    Ok(())
}

#[test]
fn neighboring_sectors_never_lose_each_other() {
    for (seed, sector_bytes) in (0..6).zip([512, 4096].into_iter().cycle()) {
        assert_eq!(write_neighbors_and_cut_the_power(sector_bytes, seed, None), Ok(()));
    }
}

#[test]
fn without_the_locks_of_blocks_sectors_are_lost() {
    assert!((0..20).any(|seed| write_neighbors_and_cut_the_power(512, seed, Some(Rule::LockPartialBlocks)).is_err()));
}

/// The two overlap, so either may come first. But the other sectors of the block have only one writer.
#[test]
fn the_padding_of_a_sector_never_replaces_a_write_of_its_whole_block() {
    for sector_bytes in [512, 4096] {
        let Rig { fs, file, .. } = &Rig::new(sector_bytes, None);
        let mut rng = fastrand::Rng::with_seed(1);
        for round in 0..10 {
            if round % 3 == 1 {
                snapshot(fs, file, &round.to_string());
            }
            let mut changes: Vec<Change> = (0..SECTORS).step_by(8).flat_map(|n| [(n..n + 8, round + 2), (n + 3..n + 4, 99)]).collect();
            changes.chunks_mut(2).for_each(|pair| rng.shuffle(pair));
            apply(fs, file, &changes);
            let lost = stamps(fs, file).into_iter().enumerate().find(|(n, stamp)| *stamp != round + 2 && (n % 8, *stamp) != (3, 99));
            assert_eq!(lost, None, "round {round}, sectors of {sector_bytes} bytes");
        }
    }
}

#[test]
fn two_hosts_write_neighboring_sectors() {
    let hosts = hosts(2, |_| None);
    let first = half_written_image(&hosts[0].fs);
    let files = [open(&hosts[1].fs, first.ino(), DIRECT), first];
    let mut expected = stamps(&hosts[0].fs, &files[1]);
    let mut rng = fastrand::Rng::with_seed(1);
    for round in 0..60 {
        if round % 2 == 1 {
            snapshot(&hosts[0].fs, &files[1], &round.to_string());
        }
        let changes = neighbors(&mut rng);
        std::thread::scope(|scope| {
            for ((host, file), share) in hosts.iter().rev().zip(&files).zip(changes.chunks(changes.len().div_ceil(2))) {
                scope.spawn(move || apply(&host.fs, file, share));
            }
        });
        changes.iter().for_each(|(sectors, stamp)| expected[sectors.clone()].fill(*stamp));
        assert_eq!(stamps(&hosts[1].fs, &files[0]), expected, "round {round}");
    }
}

/// A read that never ends would block a write that needs the exclusive I/O lock.
#[test]
fn no_write_of_sectors_locks_the_whole_file() {
    for (sector_bytes, flags) in [(512, DIRECT), (4096, DIRECT), (512, libc::O_RDWR)] {
        let Rig { fs, file, .. } = &Rig::new(sector_bytes, None);
        let file = open(fs, file.ino(), flags);
        snapshot(fs, &file, "old");
        let _read = file.inode.io_lock.try_lock_shared().expect("idle");
        for pass in 2..4 {
            apply(fs, &file, &(7..SECTORS - 64).step_by(24).map(|n| (n..n + 24, pass)).collect::<Vec<_>>());
        }
    }
}

/// The zeroes at the ends of a discard are on their way while no lock excludes other I/O.
#[test]
fn the_partial_blocks_of_a_discard_are_zeroed_by_ordinary_writes() {
    let rig = Rig::new(512, None);
    let Rig { fs, file, .. } = &rig;
    snapshot(fs, file, "old");
    rig.without_journal(|| fs.fallocate_wait(file, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE, 7 * 512, 16384)).expect("punch");
    assert_eq!(stamps(fs, file)[..48], [&[1; 7][..], &[0; 32], &[1; 9]].concat());
}

#[test]
fn the_zeroes_at_the_ends_of_a_discard_survive_with_any_later_change() {
    let rig = Rig::new(512, None);
    rig.fs.fallocate_wait(&rig.file, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE, 7 * 512, 16384).expect("punch");
    make(&rig.fs, "later");
    rig.fs.volume.sync_records_to(rig.fs.volume.journal.running()).expect("journal");
    for seed in 0..6 {
        assert_eq!(rig.after_power_cut(rig.recording.events(), &mut fastrand::Rng::with_seed(seed))[7..39], [0; 32]);
    }
}

/// A redo extends the file to the end of its data.
#[test]
fn the_ring_gets_no_zeroes_from_beyond_the_end_of_the_file() {
    let rig = Rig::new(512, None);
    let Rig { fs, file, .. } = &rig;
    fs.ftruncate(file, 123_904).expect("truncate");
    let memory = Mirror::create().expect("memory");
    // The ring neither takes nor keeps an entry once the last change of its file, here the first hole, is durable.
    let changes = rig.without_journal(|| {
        fs.io.mirror.set(Arc::new(Mirror::open(&memory).expect("mirror"))).expect("the first");
        fs.fallocate_wait(file, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE, 118_784, 4096).expect("punch");
        fs.fallocate_wait(file, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE, 123_392, 3584).expect("punch");
        Mirror::open(&memory).expect("mirror").ring.inherited()
    });
    let data: Vec<_> =
        changes.into_iter().filter(|change| matches!(change.content, Content::Data(_))).map(|change| change.range.end).collect();
    assert_eq!(data, [123_904]);
}

/// Whether each commit of a database survives a power cut. Its flushes must send no request.
fn are_commits_durable(broken: Option<Rule>) -> bool {
    let rig = Rig::new(512, broken);
    let Rig { fs, file, .. } = &rig;
    let mut rng = fastrand::Rng::with_seed(1);
    snapshot(fs, file, "old");
    rig.commit_a_few_times();
    (1..SECTORS / 8).step_by(5).all(|block| {
        apply(fs, file, &[(block * 8..block * 8 + 8, 2), (0..8, block as u8)]);
        let before = rig.recording.events();
        fs.io.sync_handle(file, true, Wait::Yes, &Default::default()).expect("fdatasync");
        assert_eq!(rig.recording.events(), before, "block {block}");
        rig.after_power_cut(before, &mut rng) == stamps(fs, file)
    })
}

#[test]
fn a_flush_of_a_busy_image_finds_nothing_to_do() {
    assert!(are_commits_durable(None));
    assert!(!are_commits_durable(Some(Rule::JournalWriteThrough)));
}

/// Whether an fsync returns while the journal still lacks the mapping of an unacknowledged write. `then` runs before it.
fn is_flush_instant(broken: Option<Rule>, data_only: bool, then: impl Fn(&Rig)) -> bool {
    let rig = Rig::new(512, broken);
    let Rig { fs, file, .. } = &rig;
    rig.commit_a_few_times();
    write(fs, file, 0, &[1; SECTOR]).expect("overwrite");
    let closed_gate = rig.journal_gate.write();
    fs.io.write(file, 400 * 512, &[2; SECTOR], WriteOptions::default(), drop);
    luna_wait::wait_until("the block is mapped", LONG, || stamps(fs, file)[400] == 2).expect("mapped");
    then(&rig);
    assert!(file.inode.last_change.load(Ordering::SeqCst) > fs.volume.journal.durable());
    let (sender, done) = mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(|| sender.send(fs.io.sync_file(&file.inode, data_only, Wait::Yes, &Default::default())));
        let is_instant = done.recv_timeout(Duration::from_secs(2)).is_ok();
        drop(closed_gate);
        is_instant
    })
}

#[test]
fn a_flush_waits_for_an_unacknowledged_mapping_only_if_another_write_has_used_it() {
    let overwrite = |sector: u64| move |rig: &Rig| _ = write(&rig.fs, &rig.file, sector * 512, &[3; SECTOR]).expect("write");
    assert!(is_flush_instant(None, true, overwrite(9)));
    assert!(!is_flush_instant(None, false, |_| ()), "only that transaction has the modification time of the overwrite before it");
    assert!(!is_flush_instant(None, true, overwrite(401)));
    assert!(is_flush_instant(Some(Rule::AwaitOverwrittenMapping), true, overwrite(401)));
}
