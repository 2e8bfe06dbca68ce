//! The next stretch of a log is prepared in advance: what that saves, when it is left out, and that nobody can see it.

use crate::file::tests::first_write_tests::end;
use crate::file::tests::image_for_tests::{Image, has_content, leave_free};
use crate::file::tests::{fresh, mounted_slowly, open, power_cut, recorded, replayed, write};
use crate::file::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, WriteOptions};
use crate::metadata::extent::RunKind;
use crate::metadata::quota;
use crate::metadata::rule::Rule;
use crate::mount::Fs;
use luna_format::quota::Amount;
use luna_format::{BLOCK_BYTES, BLOCK_U64};
use luna_lun::Disk;
use luna_lun::faulty::{FaultyDisk, Operation, Verdict};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};

const LOG: u8 = 200;

/// Writes and flushes each block in turn. Returns how many of the commits were not overwrites.
fn commit(image: &mut Image, blocks: Range<usize>) -> usize {
    let mut allocating = 0;
    for block in blocks {
        allocating += usize::from(!matches!(image.kind_at(block as u64), RunKind::Written(_)));
        image.write(block, LOG);
        image.fs.fdatasync(&image.file).expect("fdatasync");
    }
    allocating
}

fn owned_blocks(image: &Image) -> usize {
    (0..image.content.len() as u64).filter(|block| matches!(image.kind_at(*block), RunKind::Written(_))).count()
}

fn slow_mount() -> (Arc<dyn Disk>, Arc<Fs>) {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted_slowly(&disk, 1);
    (disk, fs)
}

/// An image of 2 MiB with a snapshot, of which every seventh block of the second half is a hole.
fn snapshotted(fs: &Arc<Fs>) -> Image {
    let mut image = Image::full(fs, "image", 2);
    for block in (256..512).step_by(7) {
        discard(&mut image, block);
    }
    image.snapshot("snapshot");
    image
}

fn discard(image: &mut Image, block: usize) {
    image.fs.fallocate_wait(&image.file, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE, block as u64 * BLOCK_U64, BLOCK_U64).expect("punch");
    image.content[block] = 0;
}

#[test]
fn nearly_all_commits_of_a_log_are_overwrites() {
    let (disk, fs) = slow_mount();
    for mut image in [Image::thin(&fs, "thin", 2), snapshotted(&fs)] {
        let allocating = commit(&mut image, 0..400);
        assert!(allocating <= 16, "{allocating} of 400 commits have allocated blocks");
        assert!((400..464).contains(&owned_blocks(&image)));
        assert!(image.is_intact());
        commit(&mut image, 400..512);
        assert!(image.is_intact(), "the file has kept its size");
        fs.close(image.file);
    }
    end(&fs, &*disk);
}

#[test]
fn a_log_of_sectors_keeps_the_rest_of_its_blocks() {
    let (_disk, fs) = slow_mount();
    let image = snapshotted(&fs);
    let mut expected: Vec<u8> = image.content.iter().flat_map(|byte| [*byte; BLOCK_BYTES]).collect();
    for offset in (512..300_000).step_by(1536) {
        write(&fs, &image.file, offset as u64, &[LOG; 1536]).expect("write");
        fs.fdatasync(&image.file).expect("fdatasync");
        expected[offset..][..1536].fill(LOG);
        assert!(fs.io.read_wait(&image.file, 0, 600_000).expect("read") == expected[..600_000], "after the commit at {offset}");
    }
    assert!(owned_blocks(&image) > 300_000 / BLOCK_BYTES + 1);
}

#[test]
fn other_patterns_get_nothing_prepared() {
    let (_disk, fs) = slow_mount();
    let mut unflushed = Image::thin(&fs, "unflushed", 2);
    (0..100).for_each(|block| unflushed.write(block, LOG));
    assert_eq!(owned_blocks(&unflushed), 100);
    let mut random = Image::thin(&fs, "random", 8);
    let mut rng = fastrand::Rng::with_seed(1);
    let allocating: usize = (0..100).map(|_| rng.usize(..2048)).map(|block| commit(&mut random, block..block + 1)).sum();
    assert_eq!(owned_blocks(&random), allocating);
}

#[test]
fn nothing_is_prepared_from_a_quota_or_from_the_last_space() {
    let limits: [fn(&Arc<Fs>); 2] = [
        |fs| _ = fs.run(|tx| quota::set(tx, tx.sb.root_ino, Amount { blocks: 10_000, files: 100 })).expect("quota"),
        |fs| leave_free(fs, 2000),
    ];
    for limit in limits {
        let (_disk, fs) = slow_mount();
        limit(&fs);
        let mut image = Image::thin(&fs, "thin", 2);
        assert_eq!(commit(&mut image, 0..40), 40);
        assert_eq!(owned_blocks(&image), 40);
    }
}

#[test]
fn a_bad_block_ahead_of_the_log_fails_no_commit_and_is_read_once() {
    let bad_offset = Arc::new(AtomicU64::new(u64::MAX));
    let failures = Arc::new(AtomicU64::new(0));
    let (offset_for_disk, counted) = (Arc::clone(&bad_offset), Arc::clone(&failures));
    let rule = move |_, operation| match operation {
        Operation::Read { offset, len } if (offset..offset + len).contains(&offset_for_disk.load(Ordering::SeqCst)) => {
            counted.fetch_add(1, Ordering::SeqCst);
            Verdict::Fail
        }
        _ => Verdict::Pass,
    };
    let fs = mounted_slowly(&(Arc::new(FaultyDisk::new(fresh(), Box::new(rule))) as Arc<dyn Disk>), 1);
    let mut image = snapshotted(&fs);
    bad_offset.store(image.kind_at(100).data().expect("data") * BLOCK_U64, Ordering::SeqCst);
    commit(&mut image, 0..120);
    assert_eq!(failures.load(Ordering::SeqCst), 1);
    assert!(image.is_intact());
}

/// A log runs beside writes and discards just ahead of it, with snapshots and power cuts. Returns the first wrong content.
fn run_log_beside_other_changes(seed: u64, broken: Option<Rule>) -> Result<(), String> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let (base, recording, fs) = recorded(true);
    broken.into_iter().for_each(|rule| fs.disable_rule(rule));
    let mut image = snapshotted(&fs);
    let mut snapshots = Vec::new();
    fs.sync_all().expect("sync");
    for block in 200..400 {
        let old = image.content.clone();
        let flushed_at = recording.events();
        let is_preparing = !matches!(image.kind_at(block as u64), RunKind::Written(_));
        let ahead = block + rng.usize(5..12);
        let other_byte = [None, None, Some(0), Some(block as u8 % 50 + 100)][if is_preparing { rng.usize(1..4) } else { 0 }];
        let (sender, reply) = mpsc::channel();
        fs.io.write(&image.file, block as u64 * BLOCK_U64, &[LOG; BLOCK_BYTES], WriteOptions::default(), move |got| drop(sender.send(got)));
        image.content[block] = LOG;
        match other_byte {
            Some(0) => discard(&mut image, ahead),
            Some(byte) => image.write(ahead, byte),
            None if rng.u8(..40) == 0 => snapshots.push((image.snapshot(&block.to_string()), [old.clone(), image.content.clone()])),
            None => {}
        }
        reply.recv().expect("a reply").expect("write");
        fs.fdatasync(&image.file).expect("fdatasync");
        if !image.is_intact() {
            return Err(format!("seed {seed}: the commit of block {block} has changed other data"));
        }
        if is_preparing && rng.u8(..4) == 0 {
            let log = recording.log();
            for cut in [rng.usize(flushed_at..=log.len()), log.len()] {
                let (_, then) = replayed(power_cut(&base, &log[..cut], &mut rng));
                let file = open(&then, image.ino(), libc::O_RDONLY);
                let data = [0, 1 << 20].map(|offset| then.io.read_wait(&file, offset, 1 << 20).expect("read")).concat();
                let before = if cut == log.len() { &image.content } else { &old };
                let is_allowed = |n: usize, byte: &u8| [before[n], image.content[n]].contains(byte);
                if let Some(n) = (0..512).find(|n| !data[n * BLOCK_BYTES..][..BLOCK_BYTES].iter().all(|byte| is_allowed(*n, byte))) {
                    return Err(format!("seed {seed}: block {n} is wrong after a power cut in the commit of block {block}"));
                }
            }
        }
    }
    assert!(snapshots.iter().all(|(ino, contents)| contents.iter().any(|content| has_content(&fs, *ino, content))), "seed {seed}");
    fs.close(image.file);
    end(&fs, &*recording);
    Ok(())
}

#[test]
fn preparing_changes_no_byte_beside_writes_discards_snapshots_and_power_cuts() {
    (0..4).for_each(|seed| assert_eq!(run_log_beside_other_changes(seed, None), Ok(())));
}

#[test]
fn without_the_lock_of_its_stretch_a_log_destroys_other_writes() {
    assert!((0..20).any(|seed| run_log_beside_other_changes(seed, Some(Rule::LockPreparedBlocks)).is_err()));
}
