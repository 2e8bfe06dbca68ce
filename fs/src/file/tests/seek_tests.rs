//! Searches in a disk that was written here and there after a snapshot.

use crate::error::FsError;
use crate::file::seek::Search;
use crate::file::tests::{fresh, make, mounted_slowly, open, seek_to, write};
use crate::metadata::{alloc, extent, inode, lock_names};
use crate::mount::Fs;
use crate::testkit::hosts::{hosts, quiet_hosts};
use crate::volume::Wait;
use luna_dlm::Mode;
use luna_format::inode::{EXTENT_UNWRITTEN, Extent};
use luna_format::{BLOCK_U64, Ino};
use luna_lun::Disk;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const BLOCKS: u64 = 8192;
/// Runs in one transaction.
const STEP: u64 = 768;

/// Makes a file of written blocks, of which no two neighbours lie side by side on the volume.
fn make_fragmented(fs: &Fs, name: &str) -> Ino {
    make_fragmented_with(fs, name, BLOCKS, 0)
}

fn make_fragmented_with(fs: &Fs, name: &str, blocks: u64, flags: u32) -> Ino {
    const CHUNK: u64 = 256;
    let ino = make(fs, name);
    for first in (0..blocks).step_by(CHUNK as usize) {
        let insert = |tx: &mut crate::metadata::transaction::Tx<'_>| {
            let (start, _) = alloc::data(tx, None, CHUNK, CHUNK)?;
            for n in 0..CHUNK {
                extent::insert(tx, ino, Extent { logical: first + n, physical: start + CHUNK - 1 - n, len: 1, flags })?;
            }
            inode::update(tx, ino, |i| i.size = (first + CHUNK) * BLOCK_U64)
        };
        fs.run(insert).expect("insert");
    }
    ino
}

#[test]
fn a_search_costs_a_transaction_for_many_runs() {
    let hosts = quiet_hosts(2);
    let fs = &hosts[0].fs;
    let f = open(fs, make_fragmented(fs, "disk"), libc::O_RDONLY);
    let count = || fs.volume.runs.load(Ordering::Relaxed);
    let (steps, hole) = (Cell::new(0), Search { offset: 5000, data: false });
    let before = count();
    let found = fs.io.seek(&f.inode, hole, Wait::Yes, &|| steps.replace(steps.get() + 1) < BLOCKS);
    assert_eq!(found.expect("lseek"), Some(BLOCKS * BLOCK_U64));
    let runs = count() - before;
    assert!(runs <= BLOCKS / STEP + 2 && steps.get() <= BLOCKS / STEP, "{runs} runs of operations, {} steps", steps.get());
    // now the runs are known
    assert_eq!(fs.io.seek(&f.inode, hole, Wait::No, &|| false).expect("lseek"), Some(BLOCKS * BLOCK_U64));
    assert_eq!(count() - before, runs);
    fs.close(f);
}

/// The kernel keeps the writers of this host waiting until the reply.
#[test]
fn beside_a_writer_a_search_is_short_and_skips_no_data() {
    const EXTENTS: u64 = 24 * 1024;
    let hosts = quiet_hosts(1);
    let fs = &hosts[0].fs;
    let counted_seek = |file: &crate::file::OpenFile, block: u64, data| {
        file.inode.invalidate();
        let before = fs.volume.runs.load(Ordering::Relaxed);
        let found = seek_to(fs, file, block * BLOCK_U64, data).expect("lseek").expect("waited");
        let transactions = fs.volume.runs.load(Ordering::Relaxed) - before;
        assert!(transactions <= 20, "{transactions} transactions");
        found / BLOCK_U64
    };
    let image = open(fs, make_fragmented_with(fs, "written", EXTENTS, 0), libc::O_RDWR);
    assert_eq!(counted_seek(&image, 0, false), EXTENTS);
    fs.ftruncate(&image, 1 << 40).expect("truncate");
    assert!((EXTENTS..EXTENTS * 17 / 16).contains(&counted_seek(&image, 0, false)), "the large hole of a thin image must be found");
    fs.fallocate_wait(&image, 3, 12_000 * BLOCK_U64, 3000 * BLOCK_U64).expect("punch");
    assert!((12_000..12_200).contains(&counted_seek(&image, 0, false)));
    assert_eq!(counted_seek(&image, 11_000, false), 12_000, "a near hole is exact");

    let empty = open(fs, make_fragmented_with(fs, "unwritten", EXTENTS, EXTENT_UNWRITTEN), libc::O_RDWR);
    write(fs, &empty, 20_000 * BLOCK_U64, &[1; 4096]).expect("write");
    let stops: Vec<u64> = std::iter::successors(Some(0), |at| (*at < 20_000).then(|| counted_seek(&empty, *at, true))).take(9).collect();
    assert_eq!(stops.last(), Some(&20_000), "{stops:?}");
}

/// On a LUN that takes its time, the nodes of the tree are read several at a time.
#[test]
fn a_search_reads_nodes_at_once() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted_slowly(&disk, 1);
    let ino = make_fragmented(&fs, "disk");
    fs.volume.checkpoint().expect("checkpoint");
    fs.volume.meta.lock().evict(0);
    let f = open(&fs, ino, libc::O_RDONLY);
    let before = fs.volume.restarts.load(Ordering::Relaxed);
    assert_eq!(seek_to(&fs, &f, 0, false).expect("lseek"), Some(BLOCKS * BLOCK_U64));
    let waits = fs.volume.restarts.load(Ordering::Relaxed) - before;
    assert!(waits <= BLOCKS / 167 / 4, "{waits} times it waited for the LUN");
    fs.close(f);
}

#[test]
fn a_search_keeps_no_lock_between_its_steps() {
    let hosts = quiet_hosts(2);
    let (a, b) = (&hosts[0].fs, &hosts[1].fs);
    let f = open(a, make_fragmented(a, "disk"), libc::O_RDONLY);
    let (steps, hole) = (Cell::new(0), Search { offset: 0, data: false });
    let goes_on = || {
        assert!(f.inode.io_lock.try_lock_exclusive().is_some(), "a thread of this host cannot write");
        if steps.replace(steps.get() + 1) == 3 {
            // another host writes what is still to be searched
            let punched = b.run(|tx| extent::punch(tx, f.ino(), BLOCKS - 10, BLOCKS - 5, 10)).expect("punch");
            assert_eq!(punched, None);
        }
        true
    };
    assert_eq!(a.io.seek(&f.inode, hole, Wait::Yes, &goes_on).expect("lseek"), Some((BLOCKS - 10) * BLOCK_U64));
    let interrupted = a.io.seek(&f.inode, Search { offset: (BLOCKS - 4) * BLOCK_U64, data: false }, Wait::Yes, &|| false);
    assert_eq!(interrupted.expect("one step is enough"), Some(BLOCKS * BLOCK_U64));
    assert!(b.volume.locks.hold(&lock_names::inode(f.ino()), Mode::Ex).is_ok(), "host b can write the file");
    let interrupted = a.io.seek(&f.inode, hole, Wait::Yes, &|| false);
    assert!(matches!(interrupted, Err(FsError::Interrupted)), "{interrupted:?}");
    a.close(f);
}

/// A guest writes to a thin disk on one host, while a program on each host looks for its holes, as `cp --sparse` and `qemu-img` do. What was written
/// before a search must not be in a hole.
#[test]
fn no_hole_is_where_data_is() {
    const BLOCKS: u64 = 4096;
    let hosts = hosts(2, |_| None);
    let (a, b) = (&hosts[0].fs, &hosts[1].fs);
    let f = open(a, make(a, "disk"), libc::O_RDWR | libc::O_DIRECT);
    a.io.truncate(&f.inode, BLOCKS * BLOCK_U64, false, Wait::Yes).expect("truncate");
    let written: Vec<AtomicBool> = (0..BLOCKS).map(|_| AtomicBool::new(false)).collect();
    let is_writing = AtomicBool::new(true);
    let check = |fs: &Arc<Fs>| {
        let (g, mut at) = (open(fs, f.ino(), libc::O_RDONLY), 0);
        while at < BLOCKS {
            let before: Vec<u64> = (at..BLOCKS).filter(|n| written[*n as usize].load(Ordering::SeqCst)).collect();
            let data = match seek_to(fs, &g, at * BLOCK_U64, true) {
                Ok(Some(data)) => data / BLOCK_U64,
                Err(FsError::NoSuchOffset) => BLOCKS,
                other => panic!("{other:?}"),
            };
            assert!(before.first().is_none_or(|first| *first >= data), "from {at}: a hole up to {data}, and data at {:?}", before.first());
            if data == BLOCKS {
                break;
            }
            let hole = seek_to(fs, &g, data * BLOCK_U64, false).expect("lseek").expect("waited") / BLOCK_U64;
            assert!(hole > data && (hole == BLOCKS || !before.contains(&hole)), "data at {data}, and a hole at {hole} that has data");
            at = hole;
        }
        fs.close(g);
    };
    std::thread::scope(|s| {
        s.spawn(|| {
            let mut rng = fastrand::Rng::with_seed(1);
            for n in 0..1500 {
                // every second write is on another host: the mapping goes to and fro
                let (fs, block) = (if n % 64 < 48 { a } else { b }, rng.u64(..BLOCKS / 2) * 2);
                let g = open(fs, f.ino(), libc::O_RDWR | libc::O_DIRECT);
                assert_eq!(write(fs, &g, block * BLOCK_U64, &[7; BLOCK_U64 as usize]).expect("write"), BLOCK_U64 as u32);
                written[block as usize].store(true, Ordering::SeqCst);
                fs.close(g);
            }
            is_writing.store(false, Ordering::SeqCst);
        });
        for fs in [a, b] {
            s.spawn(|| {
                while is_writing.load(Ordering::SeqCst) {
                    check(fs);
                }
            });
        }
    });
    [a, b].into_iter().for_each(check);
    a.close(f);
}

#[test]
fn the_pages_of_a_snapshot_list_the_data_that_a_search_finds() {
    let hosts = quiet_hosts(1);
    let fs = &hosts[0].fs;
    let sparse = open(fs, make_fragmented(fs, "sparse"), libc::O_RDWR);
    for block in [0, 511, 5000] {
        fs.fallocate_wait(&sparse, 3, block * BLOCK_U64, BLOCK_U64).expect("punch");
    }
    fs.fallocate_wait(&sparse, 0, BLOCKS * BLOCK_U64, 10 * BLOCK_U64).expect("preallocate");
    let inline = open(fs, make(fs, "inline"), libc::O_RDWR);
    write(fs, &inline, 0, b"text").expect("write");
    let empty = open(fs, make(fs, "empty"), libc::O_RDWR);
    let page = |ino, from: &str| fs.snapshots().report(ino, format!("user.luna.data:{from}").as_bytes(), 0);
    for (file, min_pages) in [(sparse, 2), (inline, 1), (empty, 1)] {
        std::assert_matches!(page(file.ino(), "0"), Err(FsError::NoAttribute));
        let snapshot = make(fs, &file.ino().to_string());
        fs.snapshots().create(&[(file.ino(), snapshot)]).expect("snapshot");
        let mut listed = Vec::new();
        let mut position = "0".to_owned();
        let mut pages = 0;
        while position != "end" {
            pages += 1;
            for line in String::from_utf8(page(snapshot, &position).expect("a page")).expect("text").lines() {
                match line.split(' ').filter_map(|word| word.parse().ok()).collect::<Vec<u64>>()[..] {
                    [offset, length] => listed.extend(offset / BLOCK_U64..(offset + length) / BLOCK_U64),
                    _ => position = line.to_owned(),
                }
            }
        }
        let has_data = |block: &u64| seek_to(fs, &file, block * BLOCK_U64, true).is_ok_and(|found| found == Some(block * BLOCK_U64));
        assert!(pages >= min_pages && listed.into_iter().eq((0..BLOCKS + 10).filter(has_data)), "{pages} pages");
    }
}
