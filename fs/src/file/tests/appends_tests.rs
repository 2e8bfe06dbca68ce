//! Appended data that is buffered: who sees it, when it is on the LUN, and what happens to errors.

use crate::error::FsError;
use crate::file::tests::{fresh, make, mounted, open, write};
use crate::metadata::extent::{self, Run, RunKind};
use crate::mount::{Fs, Rounds};
use crate::op::{self, Attr, Cred, SetAttr, When};
use crate::testkit::hosts::{Host, quiet_hosts};
use crate::volume::Wait;
use luna_format::Ino;
use luna_lun::faulty::{FaultyDisk, Operation, Verdict};
use luna_lun::{Disk, Durability};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

fn stat(fs: &Fs, ino: Ino) -> Attr {
    fs.run(|tx| op::getattr(tx, ino).map(|a| fs.with_pending_writes(a))).expect("stat")
}

fn is_written(fs: &Fs, ino: Ino) -> bool {
    fs.run(|tx| Ok(extent::map(tx, ino, 0, 1, 1)?.iter().any(|r| matches!(r.kind, RunKind::Written(_))))).expect("map")
}

/// Two hosts, and a file that the first one has open.
fn two_hosts() -> (Vec<Host>, Arc<crate::file::OpenFile>) {
    let hosts = quiet_hosts(2);
    let ino = make(&hosts[0].fs, "log");
    let f = open(&hosts[0].fs, ino, libc::O_WRONLY | libc::O_APPEND);
    (hosts, f)
}

#[test]
fn an_append_sends_nothing_and_another_host_sees_it() {
    let (hosts, f) = two_hosts();
    let (a, b) = (&hosts[0], &hosts[1]);
    write(&a.fs, &f, 0, &[1; 5000]).expect("write");
    a.tap.take_requests();
    for n in 2..100 {
        write(&a.fs, &f, 0, &[n; 100]).expect("write");
    }
    assert_eq!(a.tap.take_requests(), "");
    assert_eq!(stat(&a.fs, f.ino()).size, 14_800);
    assert!(!is_written(&a.fs, f.ino()));
    assert_eq!(stat(&b.fs, f.ino()).size, 14_800);
    let g = open(&b.fs, f.ino(), libc::O_RDONLY | libc::O_DIRECT);
    assert_eq!(b.fs.io.read_wait(&g, 4900, 300).expect("read"), [[1; 100], [2; 100], [3; 100]].concat());
    a.fs.close(f);
    b.fs.close(g);
}

#[test]
fn an_fsync_makes_appended_data_durable() {
    let (hosts, f) = two_hosts();
    let a = &hosts[0];
    for n in 1..6 {
        write(&a.fs, &f, 0, &[n; 5000]).expect("write");
        a.fs.fsync(&f).expect("fsync");
        let runs = a.fs.run(|tx| extent::map(tx, f.ino(), 0, 100, 100)).expect("map");
        let blocks: Vec<u64> = runs
            .iter()
            .filter_map(|r| if let Run { kind: RunKind::Written(at), len, .. } = r { Some(*at..at + len) } else { None })
            .flatten()
            .collect();
        assert_eq!(blocks.len(), (usize::from(n) * 5000).div_ceil(4096));
        assert!(blocks.iter().all(|b| a.tap.is_durable(*b)), "{n} records");
    }
    a.fs.close(f);
}

/// `cp -p` and `tar` set the time after the last write and before the close.
#[test]
fn a_time_that_a_program_sets_stays() {
    let (hosts, f) = two_hosts();
    let a = &hosts[0];
    write(&a.fs, &f, 0, &[1; 5000]).expect("write");
    let set = SetAttr { mtime: Some(When::Set(77)), ..SetAttr::default() };
    a.fs.run(|tx| op::setattr(tx, f.ino(), &set, &Cred::default())).expect("utimensat");
    let before = stat(&a.fs, f.ino());
    a.fs.fsync(&f).expect("fsync");
    assert!(is_written(&a.fs, f.ino()));
    let after = stat(&hosts[1].fs, f.ino());
    assert_eq!((after.mtime_ns, after.ctime_ns, after.size), (77, before.ctime_ns, 5000));
    a.fs.close(f);
}

#[test]
fn data_that_no_program_syncs_is_written_after_a_round() {
    let (hosts, f) = two_hosts();
    let a = &hosts[0];
    write(&a.fs, &f, 0, &[1; 5000]).expect("write");
    let mut rounds = Rounds::default();
    while !is_written(&a.fs, f.ino()) {
        a.fs.round(&mut rounds, Duration::ZERO).expect("round");
        std::thread::yield_now();
    }
    a.fs.close(f);
}

#[test]
fn lost_data_fails_one_fsync_and_all_writes_of_each_handle() {
    let fails = Arc::new(AtomicBool::new(true));
    let theirs = Arc::clone(&fails);
    // the two blocks of data; journal records are forced
    let is_data = |operation| matches!(operation, Operation::Write { len: 8192, durability: Durability::Plain, .. });
    let rule = move |_, operation| if theirs.load(Ordering::SeqCst) && is_data(operation) { Verdict::Fail } else { Verdict::Pass };
    let disk: Arc<dyn Disk> = Arc::new(FaultyDisk::new(fresh(), Box::new(rule)));
    let fs = mounted(&disk, 1);
    let ino = make(&fs, "f");
    let (f, g) = (open(&fs, ino, libc::O_RDWR), open(&fs, ino, libc::O_RDWR));
    write(&fs, &f, 0, &[0xee; 5000]).expect("buffered");
    std::assert_matches!(fs.fsync(&f), Err(FsError::Lost));
    fails.store(false, Ordering::SeqCst);
    assert!(fs.io.lost(&f).is_none() && fs.io.lost(&g).is_some());
    fs.fsync(&f).expect("reported before");
    std::assert_matches!(fs.fsync(&g), Err(FsError::Lost));
    fs.fsync(&open(&fs, ino, libc::O_RDWR)).expect("opened after the loss");
    assert_eq!(stat(&fs, ino).size, 0);
    for handle in [&f, &g] {
        for (offset, len) in [(0, 5000), (0, 4096), (0, 10), (1 << 20, 4096)] {
            assert!(matches!(write(&fs, handle, offset, &vec![0xee; len]), Err(FsError::Lost)), "{len} bytes at {offset}");
        }
    }
    assert_eq!(stat(&fs, ino).size, 0);
    let later = open(&fs, ino, libc::O_RDWR);
    write(&fs, &later, 0, &[0xee; 5000]).expect("write");
    fs.fsync(&later).expect("fsync");
    assert_eq!(fs.io.read_wait(&g, 0, 5000).expect("read"), [0xee; 5000]);
}

/// The write that finds the loss is the last one of `qemu-img convert` into a qcow2 image, which updates the tables at its start.
#[test]
fn the_write_that_makes_the_buffer_fail_fails_too() {
    for (offset, len) in [(0, 4096), (10, 10)] {
        let is_data = |operation| matches!(operation, Operation::Write { len: 12_288, durability: Durability::Plain, .. });
        let rule = move |_, operation| if is_data(operation) { Verdict::Fail } else { Verdict::Pass };
        let disk: Arc<dyn Disk> = Arc::new(FaultyDisk::new(fresh(), Box::new(rule)));
        let fs = mounted(&disk, 1);
        let f = open(&fs, make(&fs, "f"), libc::O_RDWR);
        write(&fs, &f, 0, &[1; 8192]).expect("write");
        // This closes the buffer. A read would too, but it keeps its lock beyond its reply, and no buffer opens until then.
        drop(fs.io.lock_exclusive(&f.inode));
        write(&fs, &f, 8192, &[2; 12_288]).expect("buffered");
        assert!(matches!(write(&fs, &f, offset, &vec![3; len]), Err(FsError::Lost)), "{len} bytes at {offset}");
    }
}

/// Readers and truncations get their turn, and nothing is torn or out of order.
#[test]
fn a_program_that_never_pauses_does_not_block_others() {
    let disk: Arc<dyn Disk> = fresh();
    let fs = mounted(&disk, 1);
    let ino = make(&fs, "f");
    let stop = Arc::new(AtomicBool::new(false));
    let (theirs, end) = (Arc::clone(&fs), Arc::clone(&stop));
    let writer = std::thread::spawn(move || {
        let f = open(&theirs, ino, libc::O_WRONLY | libc::O_APPEND);
        let mut records = 0u64;
        while !end.load(Ordering::SeqCst) {
            records += 1;
            write(&theirs, &f, 0, &records.to_le_bytes().repeat(625)).expect("write");
        }
        theirs.close(f);
        records
    });
    let f = open(&fs, ino, libc::O_RDWR);
    let (mut last, mut cuts) = (0, 0);
    // on a busy machine, this thread may come back before each second write: those are the ones that are buffered
    let has_buffered = || fs.counters.buffered.load(Ordering::Relaxed) > 0;
    while cuts < 20 || !has_buffered() {
        let got = fs.io.read_wait(&f, 0, 1 << 20).expect("read");
        let numbers: Vec<u64> = got.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
        assert!(
            (got.len().is_multiple_of(5000) || got.len() == 1 << 20) && numbers.is_sorted() && numbers.iter().all(|n| *n > last),
            "{} bytes after record {last}",
            got.len()
        );
        if let Some(newest) = numbers.last() {
            last = *newest;
            fs.io.truncate(&f.inode, 0, false, Wait::Yes).expect("truncate");
            cuts += 1;
            std::thread::sleep(Duration::from_millis(cuts / 20));
        }
    }
    stop.store(true, Ordering::SeqCst);
    assert!(writer.join().expect("joins") >= last);
    fs.close(f);
}
