//! Tests of what a mount does around the data path: background work, attributes, and the reports for commands.

use super::{Fs, MIN_IMAGE_BYTES, Rounds};
use crate::error::FsError;
use crate::file::OpenFile;
use crate::metadata::{inode, lock_names, version};
use crate::op::{self, Cred};
use crate::testkit::hosts::{hosts, quiet_hosts};
use luna_dlm::Mode;
use luna_format::inode::FLAG_SWEEP;
use luna_format::quota::MAX_AMOUNT;
use luna_format::{BLOCK_U64, Ino, attribute};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(30);

fn wait_until(what: &str, is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !is_done() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn make(fs: &Fs, name: &str) -> Ino {
    let root = fs.volume.sb().root_ino;
    fs.run(|tx| op::create(tx, root, name.as_bytes(), 0o644, 0, &Cred::default())).expect("create").ino
}

fn open(fs: &Arc<Fs>, ino: Ino, flags: i32) -> Arc<OpenFile> {
    fs.open_wait(ino, flags).expect("open")
}

/// Reads the first page of a file as the kernel does to fill its page cache.
fn fill_page(fs: &Fs, file: &OpenFile) {
    let (report, filled) = mpsc::channel();
    fs.io.read(file, 0, 4096, true, move |got: Result<&[u8], FsError>| report.send(got.is_ok()).expect("the test waits"));
    fs.io.poll_completions();
    assert_eq!(filled.recv_timeout(TIMEOUT), Ok(true));
}

fn mkdir(fs: &Fs, parent: Ino, name: &str) -> Ino {
    fs.run(|tx| op::mkdir(tx, parent, name.as_bytes(), 0o755, &Cred::default())).expect("mkdir").ino
}

#[test]
fn paths_are_found_in_subdirectories() {
    let hosts = quiet_hosts(1);
    let fs = &hosts[0].fs;
    let top = make(fs, "top");
    let vms = mkdir(fs, fs.volume.sb().root_ino, "vms");
    let web = mkdir(fs, vms, "web");
    let image = fs.run(|tx| op::create(tx, web, b"image", 0o644, 0, &Cred::default())).expect("create").ino;
    make(fs, "not wanted");
    let expected = BTreeMap::from([(top, "top".to_owned()), (image, "vms/web/image".to_owned())]);
    assert_eq!(fs.find_paths(&BTreeSet::from([top, image])), expected);
}

#[test]
fn an_open_image_has_a_path_beyond_the_limit_of_the_search() {
    let hosts = quiet_hosts(1);
    let fs = &hosts[0].fs;
    for n in 0..10 {
        make(fs, &n.to_string());
    }
    let root = fs.volume.sb().root_ino;
    let web = mkdir(fs, mkdir(fs, root, "vms"), "web");
    let image = fs.run(|tx| op::create(tx, web, b"image", 0o644, 0, &Cred::default())).expect("create").ino;
    let writer = open(fs, image, libc::O_RDWR);
    fs.ftruncate(&writer, MIN_IMAGE_BYTES).expect("truncate");
    fs.close(writer);
    let path = || fs.find_paths_within(&BTreeSet::from([image]), 5).remove(&image);
    assert_eq!(path(), None, "the search has reached the image");
    fs.run(|tx| op::lookup(tx, web, b"image")).expect("lookup");
    fs.files.insert(open(fs, image, libc::O_RDONLY));
    // A walk through a large volume displaces all hints.
    fs.volume.meta.lock().name_hints = Default::default();
    assert_eq!(path().as_deref(), Some("vms/web/image"));
    fs.run(|tx| op::rename(tx, root, b"vms", root, b"guests", 0)).expect("rename");
    fs.run(|tx| op::rename(tx, web, b"image", web, b"system", 0)).expect("rename");
    assert_eq!(path().as_deref(), Some("guests/web/system"));
    fs.run(|tx| op::unlink(tx, web, b"system")).expect("unlink");
    assert_eq!(path(), None);
}

#[test]
fn disk_usage_lists_large_files_that_are_read_or_open_for_writing() {
    let hosts = quiet_hosts(1);
    let fs = &hosts[0].fs;
    let open_with_size = |name, size, flags| {
        let ino = make(fs, name);
        let writer = open(fs, ino, libc::O_RDWR);
        fs.ftruncate(&writer, size).expect("truncate");
        fs.close(writer);
        open(fs, ino, flags | libc::O_DIRECT)
    };
    let written = open_with_size("written", MIN_IMAGE_BYTES, libc::O_RDWR);
    let reader = open_with_size("read", MIN_IMAGE_BYTES, libc::O_RDONLY);
    // The FUSE layer counts the reads, so the test has to do it here.
    reader.inode.usage.begin(0).read(4096, || ());
    let _idle = open_with_size("idle", MIN_IMAGE_BYTES, libc::O_RDONLY);
    let small = open_with_size("small", MIN_IMAGE_BYTES - 1, libc::O_RDWR);
    // A read loads the size of a file.
    for file in [&written, &reader, &small] {
        fs.pread(file, 0, 4096, |_| ()).expect("read");
    }
    let listed: BTreeSet<Ino> = fs.disk_usage().iter().map(|usage| usage.ino).collect();
    assert_eq!(listed, BTreeSet::from([written.ino(), reader.ino()]));
}

#[test]
fn statfs_shows_a_quota_from_memory_once_it_is_known() {
    let hosts = quiet_hosts(1);
    let fs = &hosts[0].fs;
    let root = fs.volume.sb().root_ino;
    let dir = mkdir(fs, root, "limited");
    fs.change_quota(dir, b"limit 1000 10", &|| true).expect("limit");
    let total_blocks = |ino| fs.space_shown(ino).map(|shown| shown.blocks[0]);
    assert_eq!(total_blocks(dir), None);
    fs.refresh_space(dir).expect("refresh");
    assert_eq!(total_blocks(dir), Some(1000));
    assert!(total_blocks(root) > Some(1000));
}

#[test]
fn a_quota_limit_must_be_in_range() {
    let hosts = quiet_hosts(1);
    let fs = &hosts[0].fs;
    let dir = mkdir(fs, fs.volume.sb().root_ino, "limited");
    let set = |blocks: i64| fs.change_quota(dir, format!("limit {blocks} none").as_bytes(), &|| true);
    set(MAX_AMOUNT / 2 - 1).expect("the largest limit");
    std::assert_matches!(set(MAX_AMOUNT / 2), Err(FsError::Invalid(_)));
    std::assert_matches!(set(-1), Err(FsError::Invalid(_)));
}

/// A write-back in every round would waste I/O, and one that waits for a full journal would stall all changes.
#[test]
fn a_round_writes_back_only_after_some_seconds_or_if_half_of_the_journal_is_used() {
    let hosts = quiet_hosts(1);
    let fs = &hosts[0].fs;
    let is_dirty_after_round = |seconds| {
        fs.round(&mut Rounds::default(), Duration::from_secs(seconds)).expect("round");
        let (_, dirty) = fs.volume.meta.lock().counts();
        dirty > 0
    };
    let files: Vec<Ino> = (0..64).map(|n| make(fs, &n.to_string())).collect();
    assert!(is_dirty_after_round(4));
    assert!(!is_dirty_after_round(5));
    while fs.volume.journal.stats().used_blocks * 2 <= fs.volume.sb().journal_blocks {
        fs.run(|tx| files.iter().try_for_each(|ino| inode::update(tx, *ino, |i| i.uid += 1).map(drop))).expect("update");
        fs.volume.sync_all().expect("sync");
    }
    assert!(!is_dirty_after_round(0));
}

/// `tar --sparse` skips a file without blocks, and would lose what an application has written to its mapping.
#[test]
fn a_hole_with_pages_that_may_be_dirty_reports_one_block() {
    let hosts = quiet_hosts(1);
    let fs = &hosts[0].fs;
    assert!(fs.kernel.invalidate.set(Box::new(|_, _, _| Ok(()))).is_ok());
    let file = open(fs, make(fs, "mapped"), libc::O_RDWR);
    fs.ftruncate(&file, 1 << 20).expect("truncate");
    let sectors = || fs.run(|tx| Ok(fs.with_pending_writes(op::getattr(tx, file.ino())?))).expect("stat").blocks512;
    assert_eq!(sectors(), 0);
    fill_page(fs, &file);
    assert_eq!(sectors(), BLOCK_U64 / 512);
}

/// Other hosts may change the files of a withdrawn host, so its applications must not keep reading cached pages.
#[test]
fn the_background_thread_invalidates_cached_pages_after_a_withdrawal() {
    let hosts = hosts(1, |_| None);
    let fs = &hosts[0].fs;
    let file = open(fs, make(fs, "cached"), libc::O_RDWR);
    fs.ftruncate(&file, 1 << 20).expect("truncate");
    let (report, invalidated) = mpsc::channel();
    let invalidate = move |ino, offset, len| report.send((ino, offset, len)).map_err(std::io::Error::other);
    assert!(fs.kernel.invalidate.set(Box::new(invalidate)).is_ok());
    fill_page(fs, &file);
    fs.volume.withdraw("test");
    assert_eq!(invalidated.recv_timeout(TIMEOUT), Ok((file.ino(), 0, 0)));
}

/// `luna du` right after the deletion of a snapshot must neither fail nor count blocks that are about to be freed.
#[test]
fn the_space_report_waits_for_a_pending_sweep() {
    let hosts = quiet_hosts(1);
    let fs = &hosts[0].fs;
    let image = make(fs, "image");
    fs.run(|tx| inode::update(tx, image, |i| i.flags |= FLAG_SWEEP)).expect("update");
    let report = fs.snapshots().report(image, attribute::SPACE.as_bytes(), 0).expect("report");
    assert_eq!(report, attribute::Space { exclusive: BLOCK_U64, shared: 0 }.to_string().into_bytes());
    assert_eq!(fs.run(|tx| inode::get(tx, image)).expect("inode").flags & FLAG_SWEEP, 0);
}

/// Otherwise the blocks of a deleted snapshot would stay allocated.
#[test]
fn a_sweep_that_cannot_run_now_is_repeated_until_it_is_done() {
    let hosts = quiet_hosts(1);
    let fs = &hosts[0].fs;
    let file = open(fs, make(fs, "image"), libc::O_RDONLY);
    fs.run(|tx| inode::update(tx, file.ino(), |i| i.flags |= FLAG_SWEEP)).expect("update");
    let is_pending = || fs.run(|tx| inode::get(tx, file.ino())).expect("inode").flags & FLAG_SWEEP != 0;
    let turn = file.inode.take_version_turn();
    fs.freeing().sweep_soon(fs.inodes.get_or_insert(file.ino(), &fs.volume.locks));
    wait_until("the sweep is postponed", || fs.freeing().has_postponed_jobs());
    assert!(is_pending());
    drop(turn);
    fs.freeing().resume();
    wait_until("the sweep is done", || !is_pending());
}

#[test]
fn a_sweep_that_waits_for_a_thaw_or_for_another_host_lets_others_use_the_image() {
    for is_frozen in [true, false] {
        let hosts = hosts(2, |_| None);
        let fs = &hosts[0].fs;
        let other = &hosts[1].fs;
        let image = make(fs, "image");
        let snapshot = make(fs, "snapshot");
        let overwrite = || {
            let file = open(fs, image, libc::O_RDWR | libc::O_DIRECT);
            fs.pwrite(&file, 0, &[7; 8192], |_| ()).expect("write");
            fs.close(file);
            assert!(fs.pool.drain(TIMEOUT));
        };
        overwrite();
        fs.snapshots().create(&[(image, snapshot)]).expect("snapshot");
        overwrite();
        fs.volume.checkpoint().expect("checkpoint");
        fs.run(|tx| version::hand_over(tx, snapshot)).expect("hand-over");

        let freeze = is_frozen.then(|| fs.hold_writes()).inspect(super::HeldWrites::stop_metadata);
        let groups = (0..fs.volume.sb().ag_count).filter(|_| !is_frozen);
        let groups: Vec<_> = groups.map(|group| other.volume.locks.hold(&lock_names::group(group), Mode::Ex).expect("lock")).collect();
        let runs = || fs.volume.runs.load(Ordering::Relaxed);
        let runs_before = runs();
        fs.freeing().sweep_soon(fs.inodes.get_or_insert(image, &fs.volume.locks));
        wait_until("the sweep has started", || runs() > runs_before);
        wait_until("another host gets the image", || other.volume.locks.try_want(&lock_names::inode(image), Mode::Ex).is_ok());
        let is_pending = || fs.run(|tx| inode::get(tx, image)).expect("inode").flags & FLAG_SWEEP != 0;
        assert!(is_pending());
        drop((freeze, groups));
        wait_until("the sweep is done", || !is_pending());
    }
}

/// `luna split` repeats search and copy until nothing is shared, so a copy that does nothing would make it loop forever.
#[test]
fn a_split_step_copies_the_shared_blocks_that_the_search_has_found() {
    let hosts = quiet_hosts(1);
    let fs = &hosts[0].fs;
    let template = open(fs, make(fs, "template"), libc::O_RDWR | libc::O_DIRECT);
    fs.pwrite(&template, 0, &[7; 8192], |_| ()).expect("write");
    let clone = make(fs, "clone");
    fs.snapshots().clone_image(template.ino(), clone).expect("clone");
    assert_eq!(fs.snapshots().next_inherited(clone, 0).expect("search"), Some(0));
    fs.snapshots().copy_inherited(clone, 0).expect("copy");
    assert_eq!(fs.snapshots().next_inherited(clone, 0).expect("search"), None);
    assert_eq!(fs.pread(&open(fs, clone, libc::O_RDONLY), 0, 8192, |_| ()).expect("read"), [7; 8192]);
}
