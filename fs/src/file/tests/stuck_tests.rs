//! Buffered data of files that a full LUN refuses.

use crate::error::FsError;
use crate::file::tests::{make, mounted, open, write};
use crate::file::{OpenFile, WriteOptions};
use crate::metadata::lock_names;
use crate::metadata::transaction::Tx;
use crate::mount::Fs;
use crate::op;
use crate::testkit::VOLUME;
use crate::testkit::full::ThinDisk;
use crate::testkit::hosts::{Host, hosts};
use crate::volume::reaper::{self, Reaped};
use luna_dlm::Mode;
use luna_format::Ino;
use luna_fsck::mkfs::{self, MkfsOptions};
use luna_lun::Disk;
use luna_lun::memory::MemoryDisk;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

/// Longer than some tries.
const MOMENT: Duration = Duration::from_millis(700);
const LONG: Duration = Duration::from_secs(20);
const OLD: usize = 5000;

/// A file on the first host whose second half waits for space.
pub(super) fn stuck_file(host: &Host, name: &str) -> Arc<OpenFile> {
    host.tap.is_full.store(false, Ordering::SeqCst);
    host.fs.volume.enable_provisioning();
    let ino = make(&host.fs, name);
    let f = open(&host.fs, ino, libc::O_RDWR | libc::O_APPEND);
    write(&host.fs, &f, 0, &[1; OLD]).expect("write");
    host.fs.fsync(&f).expect("fsync");
    host.tap.is_full.store(true, Ordering::SeqCst);
    write(&host.fs, &f, 0, &[2; OLD]).expect("buffered");
    assert!(host.fs.has_appends(ino));
    f
}

fn remove(fs: &Fs, name: &str) {
    let root = fs.volume.sb().root_ino;
    fs.run(|tx| op::unlink(tx, root, name.as_bytes())).expect("unlink");
}

fn until(what: &str, is_done: impl Fn() -> bool) {
    let end = Instant::now() + LONG;
    while !is_done() {
        assert!(Instant::now() < end, "{what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn start<T: Send + 'static>(f: impl FnOnce() -> T + Send + 'static) -> Receiver<T> {
    let (tx, rx) = channel();
    std::thread::spawn(move || tx.send(f()));
    rx
}

/// The data waits for the space that the file has.
#[test]
fn a_removed_file_does_not_wait_for_space() {
    let hosts = hosts(2, |_| None);
    let a = &hosts[0];
    for is_closed_first in [true, false] {
        let f = stuck_file(a, "f");
        let ino = f.ino();
        let mut f = Some(f);
        if is_closed_first {
            f.take().into_iter().for_each(|f| a.fs.close(f));
            std::thread::sleep(MOMENT);
        }
        remove(&a.fs, "f");
        f.take().into_iter().for_each(|f| a.fs.close(f));
        until("the reaper is not woken", || a.woken.lock().contains(&ino) && !a.fs.volume.is_open(ino));
        assert_eq!(reaper::reap(&a.fs.volume, ino).expect("reap"), Reaped::Freed);
        assert!(!a.fs.io.has_appended());
        a.woken.lock().clear();
    }
}

#[test]
fn another_host_reads_what_was_appended_to_a_removed_file() {
    let hosts = hosts(2, |_| None);
    let (a, b) = (&hosts[0], &hosts[1]);
    let f = stuck_file(a, "f");
    let ino = f.ino();
    let theirs = a.fs.volume.locks.hold(&lock_names::open(ino), Mode::Pr).expect("hold");
    remove(&a.fs, "f");
    let there = b.fs.volume.locks.hold(&lock_names::open(ino), Mode::Pr).expect("hold");
    drop(theirs);
    a.fs.close(f);
    std::thread::sleep(MOMENT);
    assert!(a.fs.has_appends(ino) && a.fs.volume.is_open(ino), "the data is lost");
    a.tap.is_full.store(false, Ordering::SeqCst);
    until("the data is not written", || !a.fs.volume.is_open(ino));
    assert_eq!(b.fs.run(|tx| op::getattr(tx, ino)).expect("stat").size, 2 * OLD as u64);
    drop(there);
}

#[test]
fn a_truncation_cuts_off_data_that_waits_for_space() {
    let hosts = hosts(1, |_| None);
    let a = &hosts[0];
    for size in [0, 100, OLD as u64] {
        let f = stuck_file(a, &format!("f{size}"));
        let (fs, file) = (Arc::clone(&a.fs), Arc::clone(&f));
        let cut = start(move || fs.ftruncate(&file, size));
        cut.recv_timeout(LONG).expect("the truncation waits for space").expect("truncate");
        assert_eq!(a.fs.run(|tx| op::getattr(tx, f.ino()).map(|a| a.size)).expect("stat"), size);
        assert_eq!(a.fs.io.read_wait(&f, 0, 1 << 20).expect("read"), vec![1; size as usize]);
        a.fs.close(f);
    }
    let f = stuck_file(a, "longer");
    let (fs, file) = (Arc::clone(&a.fs), Arc::clone(&f));
    let cut = start(move || fs.ftruncate(&file, OLD as u64 + 1));
    assert!(cut.recv_timeout(MOMENT).is_err(), "a byte is lost that had its reply");
    a.tap.is_full.store(false, Ordering::SeqCst);
    cut.recv_timeout(LONG).expect("ends").expect("truncate");
    assert_eq!(a.fs.io.read_wait(&f, OLD as u64, 10).expect("read"), [2]);
    a.fs.close(f);
}

/// Another host wants to read the file, so its lock is being released. The release waits for space, and only the truncation makes some.
#[test]
fn a_truncation_comes_before_a_release_that_waits_for_space() {
    let hosts = hosts(2, |_| None);
    let (a, b) = (&hosts[0], &hosts[1]);
    let f = stuck_file(a, "f");
    let (fs, file, theirs, ino) = (Arc::clone(&a.fs), Arc::clone(&f), Arc::clone(&b.fs), f.ino());
    let size = start(move || theirs.run(|tx| op::getattr(tx, ino)).expect("stat").size);
    assert!(size.recv_timeout(MOMENT).is_err(), "the data is not on the LUN");
    start(move || fs.ftruncate(&file, 0)).recv_timeout(LONG).expect("the truncation waits for the release").expect("truncate");
    assert_eq!(size.recv_timeout(LONG).expect("the lock is not released"), 0);
    a.fs.close(f);
}

/// The kernel keeps the directory locked during a rename, and a program needs it to make room.
#[test]
fn a_file_without_space_gets_no_new_name() {
    let hosts = hosts(1, |_| None);
    let a = &hosts[0];
    let f = stuck_file(a, "f");
    let (fs, root) = (Arc::clone(&a.fs), a.fs.volume.sb().root_ino);
    let ready =
        start(move || fs.write_before_rename(root, b"f", &Default::default())).recv_timeout(LONG).expect("a rename waits for space");
    assert!(matches!(ready, Err(FsError::NoSpace)), "{ready:?}");
    a.tap.is_full.store(false, Ordering::SeqCst);
    until("the data is not written", || a.fs.write_before_rename(root, b"f", &Default::default()).is_ok());
    assert!(!a.fs.io.has_appended());
    a.fs.close(f);
}

/// The read waits for the data that waits for space.
#[test]
fn a_truncation_comes_before_a_read_that_waits_for_space() {
    let hosts = hosts(2, |_| None);
    let (a, b) = (&hosts[0], &hosts[1]);
    let f = stuck_file(a, "f");
    let (fs, file, theirs, ino) = (Arc::clone(&a.fs), Arc::clone(&f), Arc::clone(&b.fs), f.ino());
    let content = start(move || fs.io.read_wait(&file, 0, 1 << 20).expect("read"));
    assert!(content.recv_timeout(MOMENT).is_err(), "the data is not on the LUN");
    let size = start(move || theirs.run(|tx| op::getattr(tx, ino)).expect("stat").size);
    assert!(size.recv_timeout(MOMENT).is_err(), "the data is not on the LUN");
    let (fs, file) = (Arc::clone(&a.fs), Arc::clone(&f));
    start(move || fs.ftruncate(&file, 0)).recv_timeout(LONG).expect("the truncation waits for the read").expect("truncate");
    let content = content.recv_timeout(LONG).expect("the read does not end");
    assert!(content.is_empty() || content == [1; OLD], "neither before nor after the truncation");
    assert_eq!(size.recv_timeout(LONG).expect("the lock is not released"), 0);
    a.fs.close(f);
}

/// The kernel keeps a page locked until it is read, and removes all pages before a truncation.
#[test]
fn a_truncation_comes_before_a_page_that_waits_for_space() {
    let hosts = hosts(1, |_| None);
    let (a, is_locked) = (&hosts[0], Arc::new(AtomicBool::new(false)));
    let (lock, unlock) = (Arc::clone(&is_locked), Arc::clone(&is_locked));
    let invalidate = move |_, _, _| {
        until("a page stays locked", || !lock.load(Ordering::SeqCst));
        Ok(())
    };
    assert!(a.fs.kernel.invalidate.set(Box::new(invalidate)).is_ok());
    let f = stuck_file(a, "f");
    is_locked.store(true, Ordering::SeqCst);
    let ((tx, content), (done, cut)) = (channel(), channel());
    a.fs.io.read(&f, 0, 4096, true, move |got: Result<&[u8], FsError>| {
        unlock.store(false, Ordering::SeqCst);
        _ = tx.send(got.map(<[u8]>::len));
    });
    assert!(content.recv_timeout(MOMENT).is_err(), "the data is not on the LUN");
    let (inode, nothing) = (a.fs.inodes.get_used(f.ino()).expect("open"), |_: &mut Tx<'_>| Ok(()));
    a.fs.io.resize(inode, (0, false), nothing, nothing, move |got| _ = done.send(got.is_ok()));
    assert!(cut.recv_timeout(LONG).expect("the truncation waits for the page"));
    content.recv_timeout(LONG).expect("the read does not end").expect("read");
    a.fs.close(f);
}

/// Another host looks the file up. It has the lock of the directory and waits for that of the file, and only the removal makes space.
#[test]
fn a_removal_comes_before_a_lookup_that_waits_for_space() {
    let hosts = hosts(2, |_| None);
    let (a, b) = (&hosts[0], &hosts[1]);
    let f = stuck_file(a, "f");
    let (fs, theirs, root) = (Arc::clone(&a.fs), Arc::clone(&b.fs), a.fs.volume.sb().root_ino);
    let found = start(move || theirs.run(|tx| op::lookup(tx, root, b"f")).is_ok());
    assert!(found.recv_timeout(MOMENT).is_err(), "the data is not on the LUN");
    start(move || remove(&fs, "f")).recv_timeout(LONG).expect("the removal waits for the lookup");
    a.fs.close(f);
    assert!(!found.recv_timeout(LONG).expect("the lookup does not end"));
}

/// Files whose second half waits for space, all at the same time.
fn stuck_files(host: &Host, count: usize) -> Vec<Arc<OpenFile>> {
    host.fs.volume.enable_provisioning();
    let new = |n| {
        let f = open(&host.fs, make(&host.fs, &format!("f{n}")), libc::O_RDWR | libc::O_APPEND);
        write(&host.fs, &f, 0, &[1; OLD]).expect("write");
        host.fs.fsync(&f).expect("fsync");
        f
    };
    let files: Vec<_> = (0..count).map(new).collect();
    host.tap.is_full.store(true, Ordering::SeqCst);
    for f in &files {
        write(&host.fs, f, 0, &[2; OLD]).expect("buffered");
        assert!(host.fs.has_appends(f.ino()));
    }
    files
}

/// As many as `tar` leaves behind. The work of all other files needs the threads.
#[test]
fn closed_files_wait_for_space_without_a_thread() {
    let hosts = hosts(1, |_| None);
    let a = &hosts[0];
    let files = stuck_files(a, 300);
    let numbers: Vec<Ino> = files.iter().map(|f| f.ino()).collect();
    files.into_iter().for_each(|f| a.fs.close(f));
    std::thread::sleep(MOMENT);
    let (tx, done) = channel();
    a.fs.pool.spawn(move || _ = tx.send(()));
    done.recv_timeout(LONG).expect("all threads wait for space");
    assert!(numbers.iter().all(|ino| a.fs.has_appends(*ino) && a.fs.volume.is_open(*ino)));
    a.tap.is_full.store(false, Ordering::SeqCst);
    until("a file is not closed", || numbers.iter().all(|ino| !a.fs.volume.is_open(*ino)));
    assert!(!a.fs.io.has_appended());
}

/// Another host reads them, as a backup does. It also needs other files of this host.
#[test]
fn locks_of_other_files_are_released_while_data_waits_for_space() {
    let hosts = hosts(2, |_| None);
    let (a, b) = (&hosts[0], &hosts[1]);
    let files = stuck_files(a, 40);
    let (tx, read) = channel();
    for f in &files {
        let tx = tx.clone();
        b.fs.volume.locks.want(&lock_names::inode(f.ino()), Mode::Pr, Box::new(move |got| _ = tx.send(got.is_ok())));
    }
    std::thread::sleep(MOMENT);
    make(&a.fs, "here");
    let theirs = Arc::clone(&b.fs);
    start(move || make(&theirs, "there")).recv_timeout(LONG).expect("a directory waits for space");
    assert!(read.try_recv().is_err(), "another host reads a file without its newest data");
    a.tap.is_full.store(false, Ordering::SeqCst);
    for f in files {
        assert!(read.recv_timeout(LONG).expect("a lock is not released"));
        assert_eq!(b.fs.run(|tx| op::getattr(tx, f.ino())).expect("stat").size, 2 * OLD as u64);
        a.fs.close(f);
    }
}

/// A program that cannot go on does not close the file either.
#[test]
fn a_program_that_extends_a_removed_file_gets_an_error() {
    const COUNT: u32 = 20;
    let hosts = hosts(1, |_| None);
    let a = &hosts[0];
    let f = stuck_file(a, "f");
    let (tx, answers) = channel();
    for _ in 0..COUNT {
        let tx = tx.clone();
        a.fs.io.write(&f, 0, &vec![3; 1 << 20], WriteOptions::default(), move |got: Result<u32, FsError>| drop(tx.send(got)));
    }
    let mut buffered = 0;
    while let Ok(got) = answers.recv_timeout(MOMENT) {
        buffered += got.expect("buffered") >> 20;
    }
    assert!(buffered < COUNT, "too much data is buffered");
    remove(&a.fs, "f");
    for _ in buffered..COUNT {
        let end = answers.recv_timeout(LONG).expect("the program waits for the space of its own file");
        assert!(matches!(end, Err(FsError::NoSpace)), "{end:?}");
    }
    let ino = f.ino();
    a.fs.close(f);
    until("the file is open", || !a.fs.volume.is_open(ino));
}

/// A volume with several groups, of which only the first one has been used.
fn thin_volume() -> (Arc<ThinDisk>, Arc<Fs>) {
    let disk = Arc::new(MemoryDisk::new(8 << 30));
    let options = MkfsOptions { label: "thin".into(), slots: 1, volume: VOLUME, hash_key: [3; 16], link_secret: [4; 32], now_ns: 1 };
    mkfs::run(&*disk, &options, &mut |_, _| {}).expect("mkfs");
    let thin = ThinDisk::new(disk);
    let fs = mounted(&(Arc::clone(&thin) as Arc<dyn Disk>), 1);
    fs.volume.enable_provisioning();
    (thin, fs)
}

/// The first group has room for a part of the request, and the others have no space for their metadata.
#[test]
fn a_failed_fallocate_keeps_no_blocks() {
    let (thin, fs) = thin_volume();
    let f = open(&fs, make(&fs, "f"), libc::O_RDWR);
    let used = || fs.run(|tx| op::getattr(tx, f.ino()).map(|a| a.blocks512)).expect("stat");
    fs.fallocate_wait(&f, 0, 0, 1 << 20).expect("fallocate");
    let before = used();
    thin.is_full.store(true, Ordering::SeqCst);
    let end = fs.fallocate_wait(&f, 0, 0, 5 << 30).expect_err("the LUN is full");
    assert!(end.is_lun_full(), "{end}");
    assert_eq!(used(), before);
    fs.close(f);
}
