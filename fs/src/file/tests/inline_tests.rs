//! The data of a small file moves from its inode to a block: crashes, errors and other work while that block is written.

use crate::error::FsError;
use crate::file::tests::image_for_tests::watched_mount;
use crate::file::tests::versions_tests::assert_no_errors;
use crate::file::tests::{Pair, fresh, make, mounted, open, replayed, write};
use crate::file::{FALLOC_KEEP_SIZE, FALLOC_ZERO_RANGE, OpenFile};
use crate::metadata::alloc;
use crate::mount::Fs;
use crate::op::{self, Cred};
use crate::testkit::{HookDisk, Request};
use crate::volume::{Volume, Wait};
use luna_format::inode::BODY_BYTES;
use luna_format::{BLOCK_U64, BlockNo, Ino};
use luna_lun::faulty::{FaultyDisk, Operation, Verdict};
use luna_lun::{Disk, Durability};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};

const CONTENT: [u8; BODY_BYTES] = [7; BODY_BYTES];

type Growth = fn(&Arc<Fs>, &OpenFile) -> Result<(), FsError>;

/// Fills the body of an inode, and writes back all metadata.
fn fill_inode(fs: &Arc<Fs>, ino: Ino) -> Arc<OpenFile> {
    let file = open(fs, ino, libc::O_RDWR);
    write(fs, &file, 0, &CONTENT).expect("write");
    fs.volume.checkpoint().expect("checkpoint");
    file
}

fn append(fs: &Arc<Fs>, file: &OpenFile) -> Result<(), FsError> {
    write(fs, file, BODY_BYTES as u64, &[8]).map(drop)
}

fn fallocate(fs: &Arc<Fs>, file: &OpenFile, mode: i32) -> Result<(), FsError> {
    fs.io.fallocate(&file.inode, mode, BLOCK_U64, BLOCK_U64, Wait::Yes).map(drop)
}

fn check_content(fs: &Arc<Fs>, ino: Ino, appended: &[u8]) {
    Pair { ino, bytes: [&CONTENT, appended].concat() }.check_all(fs);
}

/// Calls `act` before the next write to a group, with the block that is written. The receiver gets its result.
fn before_block_write<T: Send + 'static>(
    fs: &Fs,
    watch: &HookDisk,
    act: impl FnOnce(&Volume, BlockNo) -> T + Send + 'static,
) -> mpsc::Receiver<T> {
    let volume = Arc::clone(&fs.volume);
    let first_group = volume.sb().ag_start;
    let block = Arc::new(AtomicU64::new(0));
    let written = Arc::clone(&block);
    let is_in_group = move |request: &Request| {
        let Request::Write(offset, _) = request else { return false };
        written.store(offset / BLOCK_U64, Ordering::SeqCst);
        offset / BLOCK_U64 >= first_group
    };
    let (sender, receiver) = mpsc::channel();
    watch.once(is_in_group, move || drop(sender.send(act(&volume, block.load(Ordering::SeqCst)))));
    receiver
}

#[test]
fn a_crash_during_the_move_leaks_no_block() {
    let growths: [Growth; 3] =
        [append, |fs, file| fallocate(fs, file, FALLOC_KEEP_SIZE), |fs, file| fallocate(fs, file, FALLOC_ZERO_RANGE)];
    for grow in growths {
        let (kit, watch, fs) = watched_mount();
        let file = fill_inode(&fs, make(&fs, "log"));
        let disk = Arc::clone(&kit.disk);
        let crashed = before_block_write(&fs, &watch, move |volume, _| {
            volume.sync_all().expect("commit");
            Arc::new(disk.snapshot())
        });
        grow(&fs, &file).expect("grow");
        assert_no_errors(&fs, &kit.disk, 0, 0);
        let crashed = crashed.try_recv().expect("no block was written");
        let (_, recovered) = replayed(Arc::clone(&crashed));
        check_content(&recovered, file.ino(), &[]);
        assert_no_errors(&recovered, &crashed, 0, 0);
    }
}

#[test]
fn nothing_else_gets_the_block_while_it_is_written() {
    let (_kit, watch, fs) = watched_mount();
    let file = fill_inode(&fs, make(&fs, "log"));
    let observed = before_block_write(&fs, &watch, |volume, block| {
        volume.reclaim_all().expect("reclaim");
        let is_unused = volume.run(|tx| alloc::is_unused(tx, block)).expect("bitmap");
        let (rival, _) = volume.run(|tx| alloc::data(tx, Some(block), 1, 1)).expect("allocate");
        volume.trim_all().expect("trim");
        (block, rival, is_unused)
    });
    append(&fs, &file).expect("append");
    let (block, rival, is_unused) = observed.try_recv().expect("no block was written");
    assert_ne!(rival, block);
    assert!(!is_unused, "a LUN migration could drop the content");
    let covers_block = |request: &Request| matches!(*request, Request::Discard(at, len) if (at..at + len).contains(&(block * BLOCK_U64)));
    assert!(!watch.take().iter().any(covers_block));
    check_content(&fs, file.ino(), &[8]);
}

#[test]
fn a_move_that_has_to_restart_after_its_write_leaks_no_block() {
    let (kit, watch, fs) = watched_mount();
    let file = fill_inode(&fs, make(&fs, "log"));
    let evicted = before_block_write(&fs, &watch, |volume, _| volume.meta.lock().evict(0));
    append(&fs, &file).expect("append");
    evicted.try_recv().expect("no block was written");
    assert!(fs.volume.meta.lock().pending_free.is_empty());
    check_content(&fs, file.ino(), &[8]);
    assert_no_errors(&fs, &kit.disk, 0, 0);
}

#[test]
fn after_a_failed_write_the_data_is_in_the_inode_and_the_block_is_free() {
    let memory = fresh();
    let fails = Arc::new(AtomicBool::new(false));
    let armed = Arc::clone(&fails);
    let rule = move |_, operation| match operation {
        Operation::Write { durability: Durability::Fua, .. } if armed.swap(false, Ordering::SeqCst) => Verdict::Fail,
        _ => Verdict::Pass,
    };
    let disk: Arc<dyn Disk> = Arc::new(FaultyDisk::new(memory.clone(), Box::new(rule)));
    let fs = mounted(&disk, 1);
    let file = fill_inode(&fs, make(&fs, "log"));
    fails.store(true, Ordering::SeqCst);
    assert_eq!(append(&fs, &file).expect_err("the LUN has failed").errno(), libc::EIO);
    check_content(&fs, file.ino(), &[]);
    assert_no_errors(&fs, &memory, 0, 0);
    assert!(fs.volume.meta.lock().pending_free.is_empty());
    append(&fs, &file).expect("append");
    check_content(&fs, file.ino(), &[8]);
}

#[test]
fn the_move_obeys_a_quota() {
    let (kit, _, fs) = watched_mount();
    let root = fs.volume.sb().root_ino;
    let dir = fs.run(|tx| op::mkdir(tx, root, b"limited", 0o755, &Cred::default())).expect("mkdir").ino;
    fs.change_quota(dir, b"limit 1 10", &|| true).expect("limit");
    let create = |name| fs.run(|tx| op::create(tx, dir, name, 0o644, 0, &Cred::default())).expect("create").ino;
    let [first, second] = [b"1", b"2"].map(|name| fill_inode(&fs, create(name)));
    append(&fs, &first).expect("the quota has one block");
    std::assert_matches!(append(&fs, &second), Err(FsError::NoSpace));
    check_content(&fs, second.ino(), &[]);
    assert_no_errors(&fs, &kit.disk, 0, 0);
}
