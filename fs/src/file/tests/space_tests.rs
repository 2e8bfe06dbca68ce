//! Writes to a thin LUN that has no space for more metadata. They wait until it has.

use crate::error::FsError;
use crate::file::tests::{fresh, make, mounted, open, write};
use crate::file::{FALLOC_KEEP_SIZE, OpenFile, WriteOptions};
use crate::metadata::{alloc, extent, inode, lock_names};
use crate::mount::Fs;
use crate::testkit::full::ThinDisk;
use crate::testkit::hosts::{hosts, until_wanted};
use crate::volume::Wait;
use luna_dlm::Mode;
use luna_format::BLOCK_U64;
use luna_format::inode::INLINE_EXTENTS;
use luna_lun::Disk;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::time::Duration;

/// Longer than some tries.
const MOMENT: Duration = Duration::from_millis(700);
const LONG: Duration = Duration::from_mins(1);
/// Blocks of the file that [`almost_full`] makes. Each second one is a hole, also the last one.
const BLOCKS: u64 = 2 * (INLINE_EXTENTS as u64 - 1);

fn almost_full(flags: i32) -> (Arc<ThinDisk>, Arc<Fs>, Arc<OpenFile>) {
    let thin = ThinDisk::new(fresh());
    let fs = mounted(&(Arc::clone(&thin) as Arc<dyn Disk>), 1);
    let f = fill(&fs, &thin.is_full, flags);
    (thin, fs, f)
}

/// Returns a file whose next write needs a tree node: it has as many extents as an inode can have, and the last one is unwritten, behind its end.
/// The LUN is full, and has no free metadata block.
fn fill(fs: &Arc<Fs>, is_full: &AtomicBool, flags: i32) -> Arc<OpenFile> {
    fs.volume.enable_provisioning();
    let ino = make(fs, "f");
    let fill = |tx: &mut crate::metadata::transaction::Tx<'_>| {
        for block in (0..BLOCKS).step_by(2) {
            extent::allocate(tx, ino, block, 1, 1)?;
            extent::convert(tx, ino, block, 1)?;
        }
        inode::update(tx, ino, |i| i.size = BLOCKS * BLOCK_U64).map(drop)
    };
    fs.run(fill).expect("extents");
    let f = open(fs, ino, flags);
    fs.io.fallocate(&f.inode, FALLOC_KEEP_SIZE, BLOCKS * BLOCK_U64, 20 * BLOCK_U64, Wait::Yes).expect("fallocate");
    let count = fs.run(|tx| Ok(inode::get(tx, ino)?.count)).expect("inode");
    assert_eq!(u64::from(count), INLINE_EXTENTS as u64);
    is_full.store(true, Ordering::SeqCst);
    let root = fs.volume.sb().root_ino;
    let end = loop {
        if let Err(e) = fs.run(|tx| alloc::meta_block(tx, root)) {
            break e;
        }
    };
    assert!(matches!(end, FsError::Lun(_)), "{end}");
    f
}

/// The program has its reply, so the data must not be lost.
#[test]
fn appended_data_waits_for_space() {
    let (thin, fs, f) = almost_full(libc::O_RDWR | libc::O_APPEND);
    write(&fs, &f, 0, &[7; 5000]).expect("buffered");
    assert_eq!(fs.counters.buffered.load(Ordering::Relaxed), 1);
    let (synced, syncs) = channel();
    let (theirs, file) = (Arc::clone(&fs), Arc::clone(&f));
    std::thread::spawn(move || synced.send(theirs.fsync(&file)));
    let early = syncs.recv_timeout(MOMENT);
    assert!(early.is_err(), "{early:?}");
    thin.is_full.store(false, Ordering::SeqCst);
    syncs.recv_timeout(LONG).expect("ends").expect("fsync");
    assert_eq!(fs.io.read_wait(&f, BLOCKS * BLOCK_U64, 5001).expect("read"), [7; 5000]);
    fs.close(f);
}

/// As a guest does it: whole blocks, and parts of blocks.
#[test]
fn a_direct_write_waits_for_space() {
    for len in [BLOCK_U64, 512] {
        let (thin, fs, f) = almost_full(libc::O_RDWR | libc::O_DIRECT);
        let (done, answers) = channel();
        let (theirs, file) = (Arc::clone(&fs), Arc::clone(&f));
        std::thread::spawn(move || done.send(write(&theirs, &file, BLOCKS * BLOCK_U64, &vec![7; len as usize])));
        let early = answers.recv_timeout(MOMENT);
        assert!(early.is_err(), "{early:?}");
        assert_eq!(fs.io.read_wait(&f, 0, 4096).expect("read").len(), 4096, "a read waits for a write");
        write(&fs, &f, 0, &[8; 4096]).expect("an overwrite");
        thin.is_full.store(false, Ordering::SeqCst);
        answers.recv_timeout(LONG).expect("ends").expect("write");
        assert_eq!(fs.io.read_wait(&f, BLOCKS * BLOCK_U64, len as u32).expect("read"), vec![7; len as usize]);
        fs.close(f);
    }
}

/// An unmount waits for some time, and then says what is lost.
#[test]
fn an_unmount_ends_without_space() {
    let (_thin, fs, f) = almost_full(libc::O_RDWR | libc::O_APPEND);
    write(&fs, &f, 0, &[7; 5000]).expect("buffered");
    fs.volume.limit_waits_for_space(MOMENT);
    fs.shutdown().expect("the rest is written back");
    assert!(!fs.io.has_appended() && fs.io.lost(&f).is_some());
}

/// Its program may have ended, and older kernels regard it as clean. So nothing else tells of it.
#[test]
fn an_unmount_writes_mapped_pages_or_tells_of_them() {
    for is_lost in [false, true] {
        let (thin, fs, f) = almost_full(libc::O_RDWR);
        let (done, answers) = channel();
        let options = WriteOptions { is_writeback: true, ..WriteOptions::default() };
        fs.io.write(&f, BLOCK_U64, &[7; 4096], options, move |got: Result<u32, FsError>| drop(done.send(got)));
        assert_eq!((fs.unwritten_bytes(), fs.io.has_appended()), (4096, false));
        let theirs = Arc::clone(&fs);
        fs.volume.limit_waits_for_space(if is_lost { MOMENT } else { LONG });
        let unmount = std::thread::spawn(move || theirs.shutdown());
        assert!(answers.recv_timeout(MOMENT / 2).is_err(), "a page does not wait for space");
        thin.is_full.store(is_lost, Ordering::SeqCst);
        assert_eq!(answers.recv_timeout(LONG).expect("ends").is_err(), is_lost);
        unmount.join().expect("ends").expect("the rest is written back");
        assert_eq!(fs.lost_bytes(), if is_lost { 4096 } else { 0 });
    }
}

/// A program has changed a mapped page of a hole. The kernel has sent it, and does not wait for its write-back when the page is invalidated. So another
/// host must not get the file before the page is on the LUN.
#[test]
fn another_host_waits_for_a_page_that_waits_for_space() {
    let hosts = hosts(2, |_| None);
    let (fs, is_full) = (&hosts[0].fs, &hosts[0].tap.is_full);
    assert!(fs.kernel.invalidate.set(Box::new(|_, _, _| Ok(()))).is_ok());
    let f = fill(fs, is_full, libc::O_RDWR);
    let ((done, answers), (theirs, reads)) = (channel(), channel());
    let options = WriteOptions { is_writeback: true, ..WriteOptions::default() };
    fs.io.write(&f, BLOCK_U64, &[7; 4096], options, move |got: Result<u32, FsError>| drop(done.send(got)));
    let (other, ino) = (Arc::clone(&hosts[1].fs), f.inode.ino);
    std::thread::spawn(move || {
        let f = open(&other, ino, libc::O_RDONLY);
        theirs.send(other.io.read_wait(&f, BLOCK_U64, 4096)).expect("the test waits");
        other.close(f);
    });
    let early = reads.recv_timeout(MOMENT);
    assert!(early.is_err() && answers.try_recv().is_err(), "the other host reads {:?}", early.map(|data| data.map(|data| data[0])));
    is_full.store(false, Ordering::SeqCst);
    assert_eq!(answers.recv_timeout(LONG).expect("ends").expect("write"), 4096);
    assert_eq!(reads.recv_timeout(LONG).expect("ends").expect("read"), [7; 4096]);
    fs.close(f);
}

/// A forced unmount closes a file while changes wait for its lock. When the lock comes, another host may use the inode for another file.
#[test]
fn no_change_begins_after_a_forced_unmount() {
    let hosts = hosts(2, |_| None);
    let (fs, other) = (&hosts[0].fs, &hosts[1].fs);
    let ino = make(fs, "f");
    let f = open(fs, ino, libc::O_RDWR | libc::O_DIRECT);
    let held = other.volume.locks.hold(&lock_names::inode(ino), Mode::Ex).expect("hold");
    let (done, answers) = channel();
    for truncates in [false, true] {
        let (done, theirs, file) = (done.clone(), Arc::clone(fs), Arc::clone(&f));
        std::thread::spawn(move || {
            let cut = || theirs.io.truncate(&file.inode, 4096, false, Wait::Yes).map(drop);
            done.send(if truncates { cut() } else { write(&theirs, &file, 0, &[7; 4096]).map(drop) })
        });
    }
    until_wanted(other, ino);
    let early = answers.recv_timeout(MOMENT);
    assert!(early.is_err(), "{early:?}");
    fs.io.end_delays();
    drop(held);
    for _ in 0..2 {
        let got = answers.recv_timeout(LONG).expect("ends");
        assert!(matches!(got, Err(FsError::Withdrawn(_))), "{got:?}");
    }
    assert_eq!(other.run(|tx| Ok(inode::get(tx, ino)?.size)).expect("inode"), 0);
}
