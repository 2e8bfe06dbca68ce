//! Allocating writes to a file, many at a time, on a slow LUN that completes them in any order.

use crate::error::FsError;
use crate::file::tests::{fresh, make, mounted, mounted_slowly, open, power_cut, recorded, replayed};
use crate::file::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, OpenFile, WriteOptions};
use crate::mount::Fs;
use crate::op;
use crate::volume::Wait;
use luna_fsck::check::{self, CheckOptions, Severity};
use luna_lun::Disk;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};

const BLOCK: u64 = 4096;
const DIRECT: i32 = libc::O_RDWR | libc::O_DIRECT;

type Answers = mpsc::Receiver<(u64, Result<u32, FsError>)>;

/// Starts a write of one byte to each of these blocks, without waiting. The byte follows from the block.
fn write_blocks(fs: &Arc<Fs>, f: &OpenFile, blocks: impl IntoIterator<Item = u64>) -> Answers {
    let (tx, rx) = mpsc::channel();
    for block in blocks {
        let tx = tx.clone();
        let done = move |got: Result<u32, FsError>| drop(tx.send((block, got)));
        fs.io.write(f, block * BLOCK, &[byte(block); BLOCK as usize], WriteOptions::default(), done);
    }
    rx
}

/// Writes them at the same time, and waits for all.
fn write_all(fs: &Arc<Fs>, f: &OpenFile, blocks: impl IntoIterator<Item = u64>) {
    for (block, got) in write_blocks(fs, f, blocks) {
        assert_eq!(got.expect("written"), BLOCK as u32, "block {block}");
    }
}

fn byte(block: u64) -> u8 {
    (block % 251) as u8 + 1
}

fn is_written(fs: &Arc<Fs>, f: &OpenFile, block: u64) -> bool {
    let got = fs.io.read_wait(f, block * BLOCK, BLOCK as u32).expect("read");
    assert!(got.iter().all(|b| *b == got[0]) && [0, byte(block)].contains(&got[0]), "block {block} has foreign bytes");
    got[0] != 0
}

/// Ends the mount, and checks the volume.
pub(in crate::file) fn end(fs: &Arc<Fs>, disk: &dyn Disk) {
    fs.shutdown().expect("shutdown");
    fs.volume.journal.close().expect("clean");
    let mut wrong = Vec::new();
    check::run(disk, &CheckOptions::default(), &mut |x| wrong.push(x)).expect("check");
    wrong.retain(|x| x.code.severity() != Severity::Note);
    assert!(wrong.is_empty(), "{wrong:?}");
}

/// In holes, in allocated blocks, and past the end; each at once, and each some time before the others.
#[test]
fn writes_in_flight_share_their_transactions() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted_slowly(&disk, 1);
    for (name, size, allocated) in [("thin", 128 << 20, 0), ("thick", 16 << 20, 16 << 20), ("new", BLOCK, 0)] {
        let f = open(&fs, make(&fs, name), DIRECT);
        fs.io.truncate(&f.inode, size, false, Wait::Yes).expect("truncate");
        if allocated > 0 {
            fs.io.fallocate(&f.inode, 0, 0, allocated, Wait::Yes).expect("fallocate");
        }
        // the first one allocates, and moves the data out of the inode
        write_all(&fs, &f, [0]);
        let blocks: Vec<u64> = (1..=1000).map(|n| n * 37 % 4001).collect();
        let before = fs.volume.runs.load(Ordering::Relaxed);
        write_all(&fs, &f, blocks.iter().copied());
        let runs = fs.volume.runs.load(Ordering::Relaxed) - before;
        assert!(runs < 1000, "{name}: {runs} runs of transactions for 1000 writes");
        let last = blocks.iter().copied().max().unwrap_or(0);
        (0..=last).for_each(|b| assert_eq!(is_written(&fs, &f, b), b == 0 || blocks.contains(&b), "{name}: block {b}"));
        assert_eq!(fs.run(|tx| op::getattr(tx, f.ino())).expect("stat").size, size.max((last + 1) * BLOCK));
        fs.close(f);
    }
    end(&fs, &*disk);
}

/// The error comes from the writes that find no space, and only from those.
#[test]
fn the_volume_gets_full_in_the_middle_of_many_writes() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted_slowly(&disk, 1);
    let f = open(&fs, make(&fs, "thin"), DIRECT);
    fs.io.truncate(&f.inode, 1 << 30, false, Wait::Yes).expect("truncate");
    write_all(&fs, &f, [0]);
    let full = open(&fs, make(&fs, "full"), DIRECT);
    let totals = crate::volume::statfs(&fs.volume);
    // each write allocates 256 blocks
    let room = totals.free - totals.free_meta - 30 * 256;
    fs.io.fallocate(&full.inode, FALLOC_KEEP_SIZE, 0, room * BLOCK, Wait::Yes).expect("fallocate");
    let (mut written, mut refused) = (0, 0);
    for (block, got) in write_blocks(&fs, &f, (1..=250).map(|n| n * 700)) {
        match got {
            Ok(n) => {
                assert_eq!(n, BLOCK as u32);
                assert!(is_written(&fs, &f, block), "block {block}");
                written += 1;
            }
            Err(FsError::NoSpace) => {
                assert!(!is_written(&fs, &f, block), "block {block}");
                refused += 1;
            }
            Err(e) => panic!("block {block}: {e}"),
        }
    }
    assert!(written > 20 && refused > 50, "{written} written, {refused} refused");
    fs.close(full);
    fs.close(f);
    end(&fs, &*disk);
}

/// Truncations and holes wait for the writes in flight, and later writes for them.
#[test]
fn the_file_shrinks_and_grows_beside_writes() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted_slowly(&disk, 1);
    let f = open(&fs, make(&fs, "f"), DIRECT);
    for seed in 0..60 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (size, at) = (rng.u64(1..400), rng.u64(0..300));
        let before = write_blocks(&fs, &f, (0..60).map(|_| rng.u64(0..400)).collect::<Vec<_>>());
        let last = if rng.bool() {
            fs.io.truncate(&f.inode, size * BLOCK, false, Wait::Yes).expect("truncate");
            size
        } else {
            fs.io.fallocate(&f.inode, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE, at * BLOCK, 64 * BLOCK, Wait::Yes).expect("punch");
            0
        };
        let after = write_blocks(&fs, &f, (0..20).map(|_| rng.u64(0..400)).collect::<Vec<_>>());
        before.into_iter().for_each(|(_, got)| assert_eq!(got.expect("written"), BLOCK as u32));
        let mut end = last;
        for (block, got) in after {
            got.expect("written");
            assert!(is_written(&fs, &f, block), "seed {seed}: block {block}");
            end = end.max(block + 1);
        }
        let now = fs.run(|tx| op::getattr(tx, f.ino())).expect("stat").size;
        assert!(now >= end * BLOCK, "seed {seed}: {now} bytes, but block {end} was written");
        // none of them has foreign bytes
        let written = (0..now / BLOCK).filter(|b| is_written(&fs, &f, *b)).count();
        assert!(written > 0, "seed {seed}");
    }
    fs.close(f);
    end(&fs, &*disk);
}

/// After a crash during a truncation there can be written blocks past the end. They must not come back when a write makes the file longer.
#[test]
fn blocks_left_past_the_end_stay_invisible() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted_slowly(&disk, 1);
    let f = open(&fs, make(&fs, "f"), DIRECT);
    write_all(&fs, &f, 0..300);
    let ino = f.ino();
    // what is left if only the first transaction of a truncation is durable
    fs.run(|tx| {
        crate::metadata::inode::update(tx, ino, |i| i.size = 10 * BLOCK)?;
        tx.effect(crate::metadata::transaction::Effect::Inode(ino));
        Ok(())
    })
    .expect("truncate");
    let blocks = [400, 20, 500];
    write_all(&fs, &f, blocks);
    (0..501).for_each(|b| assert_eq!(is_written(&fs, &f, b), b < 10 || blocks.contains(&b), "block {b}"));
    fs.close(f);
    end(&fs, &*disk);
}

/// What an O_DSYNC write has written survives a power cut right after its reply.
#[test]
fn synchronous_first_writes_are_durable() {
    for seed in 0..10 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (base, recording, fs) = recorded(true);
        let f = open(&fs, make(&fs, "f"), DIRECT | libc::O_DSYNC);
        fs.io.truncate(&f.inode, 64 << 20, false, Wait::Yes).expect("truncate");
        fs.volume.sync_all().expect("sync");
        let blocks: Vec<u64> = (0..40).map(|_| rng.u64(0..20_000)).collect();
        let mut durable = Vec::new();
        for (block, got) in write_blocks(&fs, &f, blocks).into_iter().take(rng.usize(1..40)) {
            got.expect("written");
            durable.push(block);
        }
        let log = recording.log();
        let (_, then) = replayed(power_cut(&base, &log, &mut rng));
        let g = open(&then, f.ino(), libc::O_RDONLY);
        durable.iter().for_each(|b| assert!(is_written(&then, &g, *b), "seed {seed}: block {b}"));
        then.close(g);
        fs.close(f);
    }
}

/// The inode has as many extents as fit into many leaves, and each write splits one. The order of the writes does not matter.
#[test]
fn a_file_gets_thousands_of_extents() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted_slowly(&disk, 1);
    let f = open(&fs, make(&fs, "f"), DIRECT);
    fs.io.fallocate(&f.inode, 0, 0, 24_000 * BLOCK, Wait::Yes).expect("fallocate");
    let mut blocks: Vec<u64> = (0..12_000).map(|n| 2 * n + 1).collect();
    fastrand::Rng::with_seed(1).shuffle(&mut blocks);
    for some in blocks.chunks(500) {
        write_all(&fs, &f, some.iter().copied());
    }
    fs.close(f);
    end(&fs, &*disk);
    let fs = mounted(&disk, 2);
    let (root, name) = (fs.volume.sb().root_ino, b"f");
    let f = open(&fs, fs.run(|tx| op::lookup(tx, root, name)).expect("lookup").ino, DIRECT);
    (0..24_000).step_by(7).for_each(|b| assert_eq!(is_written(&fs, &f, b), b % 2 == 1, "block {b}"));
    fs.close(f);
}
