//! Quotas of directory trees, on one host and on several.

use super::Fs;
use super::quotas::QuotaUse;
use crate::error::FsError;
use crate::file::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, OpenMode};
use crate::metadata::{inode, lock_names, quota, version, xattr};
use crate::op::{self, Cred};
use crate::testkit::hosts::{Host, hosts};
use crate::volume::{Runtime, Wait, reaper, wall_ns};
use luna_dlm::{Hold, Job, Mode, Threads};
use luna_format::Ino;
use luna_format::quota::{Amount, NO_LIMIT};
use parking_lot::Mutex;
use std::cell::Cell;
use std::sync::{Arc, mpsc};
use std::time::Duration;

const MIB: i64 = 256;

fn create(fs: &Arc<Fs>, dir: Ino, name: &str) -> Result<Ino, FsError> {
    fs.run(|tx| op::create(tx, dir, name.as_bytes(), 0o644, 0, &Cred::default())).map(|a| a.ino)
}

fn mkdir(fs: &Arc<Fs>, dir: Ino, name: &str) -> Ino {
    fs.run(|tx| op::mkdir(tx, dir, name.as_bytes(), 0o755, &Cred::default())).expect("mkdir").ino
}

fn used(fs: &Arc<Fs>, ino: Ino) -> QuotaUse {
    let quota = fs.run(|tx| Ok(inode::get(tx, ino)?.quota)).expect("inode");
    fs.read_quota(quota).expect("quota")
}

fn set(fs: &Arc<Fs>, dir: Ino, blocks: i64, files: i64) {
    let blocks = if blocks == NO_LIMIT { "none".into() } else { blocks.to_string() };
    fs.change_quota(dir, format!("limit {blocks} {files}").as_bytes(), &|| true).expect("limit");
}

/// Writes 1 MiB at a time until the quota or the volume is full. Returns the number of MiB.
fn fill(fs: &Arc<Fs>, ino: Ino, most: u64) -> u64 {
    let file = fs.open(ino, OpenMode::from_flags(libc::O_RDWR | libc::O_DIRECT), Wait::Yes).expect("open").expect("waited");
    let mut done = 0;
    while done < most {
        match fs.pwrite(&file, done << 20, &[7; 1 << 20], |_| ()) {
            Ok(n) => assert_eq!(n, 1 << 20),
            Err(FsError::NoSpace) => break,
            Err(e) => panic!("{e}"),
        }
        done += 1;
    }
    fs.close(file);
    // the last close frees what was allocated ahead
    assert!(fs.pool.drain(Duration::from_secs(30)));
    done
}

fn reap(host: &Host) {
    (0..host.fs.volume.sb().slots as u16).for_each(|slot| assert_eq!(reaper::sweep(&host.fs.volume, slot).expect("sweep").failed, 0));
    assert!(host.fs.pool.drain(Duration::from_secs(30)));
}

#[test]
fn hosts_share_a_limit_and_none_exceeds_it() {
    let hosts = hosts(3, |_| None);
    let root = hosts[0].fs.volume.sb().root_ino;
    let dir = mkdir(&hosts[0].fs, root, "limited");
    set(&hosts[0].fs, dir, 300 * MIB, 100);
    let files: Vec<Ino> = hosts.iter().enumerate().map(|(n, h)| create(&h.fs, dir, &n.to_string()).expect("create")).collect();
    let all: u64 = std::thread::scope(|s| {
        let each: Vec<_> = hosts.iter().zip(&files).map(|(h, ino)| s.spawn(|| fill(&h.fs, *ino, 1000))).collect();
        each.into_iter().map(|t| t.join().expect("fill")).sum()
    });
    assert!((295..=300).contains(&all), "{all} MiB were written");
    let now = used(&hosts[1].fs, dir);
    assert!(now.used.blocks <= 300 * MIB && now.used.blocks >= all as i64 * MIB && now.used.files == 4, "{now:?}");
    // the volume has more space
    assert_eq!(fill(&hosts[2].fs, create(&hosts[2].fs, root, "free").expect("create"), 20), 20);
    // what one host frees, another one can use
    hosts[0].fs.run(|tx| op::unlink(tx, dir, b"0")).expect("unlink");
    reap(&hosts[0]);
    // a host that found the quota full does not look again at once
    std::thread::sleep(Duration::from_secs(1));
    let left = used(&hosts[1].fs, dir).left()[0].expect("a limit") / MIB as u64;
    let again = fill(&hosts[1].fs, create(&hosts[1].fs, dir, "again").expect("create"), 1000);
    assert!(left > 0 && again + 3 >= left && again <= left, "{again} MiB of {left}");
}

#[test]
fn the_number_of_files_is_limited_too() {
    let hosts = hosts(2, |_| None);
    let fs = &hosts[0].fs;
    let root = fs.volume.sb().root_ino;
    let dir = mkdir(fs, root, "limited");
    set(fs, dir, NO_LIMIT, 10);
    let made = (0..20).filter(|n| create(&hosts[n % 2].fs, dir, &n.to_string()).is_ok()).count();
    assert_eq!((made, used(fs, dir).used.files), (9, 10));
    std::assert_matches!(create(fs, dir, "one more"), Err(FsError::NoSpace));
    let outside = create(fs, root, "outside").expect("create");
    let moved = |from, name: &str, to, new: &str| fs.run(|tx| op::rename(tx, from, name.as_bytes(), to, new.as_bytes(), 0));
    std::assert_matches!(moved(root, "outside", dir, "inside"), Err(FsError::NoSpace));
    moved(dir, "0", root, "0").expect("a file leaves with its blocks");
    moved(root, "outside", dir, "inside").expect("and makes room for another one");
    std::assert_matches!(fs.run(|tx| op::link(tx, outside, root, b"second name")), Err(FsError::OtherQuota));
    mkdir(fs, root, "directory");
    std::assert_matches!(moved(root, "directory", dir, "directory"), Err(FsError::OtherQuota));
    std::assert_matches!(create(fs, dir, "one more"), Err(FsError::NoSpace));
    set(fs, dir, NO_LIMIT, 11);
    create(fs, dir, "one more").expect("the limit was raised");
}

#[test]
fn a_snapshot_counts_only_what_has_changed_since() {
    let hosts = hosts(2, |_| None);
    let fs = &hosts[0].fs;
    let (root, of) = (fs.volume.sb().root_ino, |ino| used(fs, ino).used.blocks);
    let (dir, other) = (mkdir(fs, root, "limited"), mkdir(fs, root, "clones"));
    let disk = create(fs, dir, "disk").expect("create");
    assert_eq!(fill(fs, disk, 50), 50);
    // all that is there before is counted by `luna quota`
    set(fs, dir, 60 * MIB, 100);
    set(fs, other, 60 * MIB, 100);
    let quota = used(fs, dir).quota;
    fs.change_quota(disk, format!("join {quota} {dir}").as_bytes(), &|| true).expect("join");
    fs.change_quota(dir, b"counted", &|| true).expect("counted");
    assert!((50 * MIB..51 * MIB).contains(&of(dir)) && !used(fs, dir).is_counting);
    let [snapshot, clone] = [(dir, "snapshot"), (other, "clone")].map(|(dir, name)| create(fs, dir, name).expect("create"));
    fs.snapshots().create(&[(disk, snapshot)]).expect("snapshot");
    fs.snapshots().clone_image(snapshot, clone).expect("clone");
    assert!(of(dir) < 51 * MIB && of(other) < MIB, "{} {}", of(dir), of(other));
    assert_eq!((fill(fs, disk, 5), fill(fs, clone, 3)), (5, 3));
    assert!((55 * MIB..57 * MIB).contains(&of(dir)) && (3 * MIB..5 * MIB).contains(&of(other)), "{} {}", of(dir), of(other));
    assert!(fill(fs, disk, 50) <= 10, "the first writes after the snapshot need new space");
    // the clone is the successor of what the disk and its snapshot leave behind
    for name in ["disk", "snapshot"] {
        fs.run(|tx| op::unlink(tx, dir, name.as_bytes())).expect("unlink");
        reap(&hosts[0]);
    }
    reap(&hosts[0]);
    assert!(of(dir) < MIB && (50 * MIB..52 * MIB).contains(&of(other)), "{} {}", of(dir), of(other));
}

#[test]
fn quotas_are_removed_with_their_directory_or_without_it() {
    let hosts = hosts(2, |_| None);
    let fs = &hosts[0].fs;
    let root = fs.volume.sb().root_ino;
    // the root gets a tree node for its names, if at all, before the measurement
    let before = |fs: &Arc<Fs>| fs.volume.space().1;
    let outer = mkdir(fs, root, "outer");
    set(fs, outer, 1000 * MIB, 1000);
    let inner = mkdir(fs, outer, "inner");
    let free = before(fs);
    set(fs, inner, 10 * MIB, 10);
    let file = create(fs, inner, "file").expect("create");
    fs.run(|tx| xattr::set(tx, file, b"user.a", b"b", 0)).expect("attribute");
    assert_eq!((used(fs, inner).used, used(fs, outer).used.files), (Amount { blocks: 1, files: 2 }, 1));
    std::assert_matches!(fs.change_quota(inner, b"remove", &|| true), Err(FsError::Busy));
    std::assert_matches!(fs.change_quota(inner, b"join 0 0", &|| true), Err(FsError::Exists));
    let above = used(fs, outer).quota;
    fs.change_quota(file, format!("join {above} {outer}").as_bytes(), &|| true).expect("join");
    let removed = used(fs, inner).quota;
    fs.change_quota(inner, b"remove", &|| true).expect("remove");
    // another host had waited for space of this quota: it must not write to the blocks, which may have another use
    let other = &hosts[1].fs.volume;
    for slot in 0..2 {
        let changed = other.run(|tx| quota::collect(tx, removed, slot).map(|()| tx.changed()));
        assert!(matches!(changed, Ok(0) | Err(FsError::Stale)), "{changed:?}");
    }
    assert_eq!(used(fs, inner).used, Amount { blocks: 1, files: 3 });
    // an open file keeps the quota of a removed directory
    set(fs, inner, 10 * MIB, 10);
    let open = create(fs, inner, "open").expect("create");
    let handle = fs.open(open, OpenMode::from_flags(libc::O_RDWR), Wait::Yes).expect("open").expect("waited");
    for name in ["open", "file"] {
        fs.run(|tx| op::unlink(tx, inner, name.as_bytes())).expect("unlink");
    }
    fs.run(|tx| op::rmdir(tx, outer, b"inner")).expect("rmdir");
    reap(&hosts[0]);
    assert_eq!(fs.pwrite(&handle, 0, &[1; 8192], |_| ()).expect("write"), 8192);
    fs.close(handle);
    // the file first, then its directory
    let is_gone = || matches!(fs.run(|tx| inode::get(tx, inner)), Err(FsError::Stale));
    (0..100).find(|_| is_gone() || (reap(&hosts[0]), false).1);
    assert!(is_gone());
    fs.volume.checkpoint().expect("checkpoint");
    assert_eq!((used(fs, outer).used, before(fs)), (Amount { blocks: 0, files: 1 }, free + 1));
}

/// Found by reading: the charge of files that were there before the quota, and what slots had of an older limit, bound only some hosts.
#[test]
fn a_new_limit_binds_all_hosts_at_once() {
    let hosts = hosts(2, |_| None);
    let (a, b) = (&hosts[0].fs, &hosts[1].fs);
    let dir = mkdir(a, a.volume.sb().root_ino, "limited");
    let files = ["0", "1"].map(|name| create(a, dir, name).expect("create"));
    assert_eq!(fill(a, files[0], 100), 100);
    set(a, dir, 120 * MIB, 100);
    let quota = used(a, dir).quota;
    for ino in files {
        a.change_quota(ino, format!("join {quota} {dir}").as_bytes(), &|| true).expect("join");
    }
    let more = fill(b, files[1], 1000);
    assert!((15..=20).contains(&more), "{more} MiB were written, 20 were free");
    // each host gets a part of what is free, and must give it back
    set(a, dir, NO_LIMIT, 100);
    assert_eq!((fill(a, files[0], 110), fill(b, files[1], 30)), (110, 30));
    set(a, dir, 145 * MIB, 100);
    assert!(fill(a, files[0], 1000) <= 115 && fill(b, files[1], 1000) <= 35);
    set(a, dir, 10 * MIB, 100);
    assert_eq!((fill(a, files[0], 20), fill(b, files[1], 20)), (20, 20), "overwriting needs no space");
    assert!(create(a, dir, "empty").is_ok(), "the number of files is not exceeded");
    assert_eq!(used(b, dir).left()[0], Some(0));
}

/// Found by reading: each of these lost a charge, or charged a file for blocks of others.
#[test]
fn versions_move_between_quotas_with_what_they_own() {
    let hosts = hosts(2, |_| None);
    let fs = &hosts[0].fs;
    let (root, of) = (fs.volume.sb().root_ino, |ino| used(fs, ino).used);
    let (dir, other) = (mkdir(fs, root, "limited"), mkdir(fs, root, "other"));
    set(fs, dir, 60 * MIB, 3);
    set(fs, other, 20 * MIB, 100);
    let disk = create(fs, dir, "disk").expect("create");
    assert_eq!(fill(fs, disk, 50), 50);
    let outside = create(fs, root, "snapshot").expect("create");
    fs.snapshots().create(&[(disk, outside)]).expect("snapshot");
    assert!(of(dir).blocks < MIB, "the snapshot owns the blocks");
    let clone = create(fs, root, "clone").expect("create");
    fs.snapshots().clone_image(outside, clone).expect("clone");
    fs.run(|tx| op::rename(tx, root, b"clone", other, b"clone", 0)).expect("a clone of 50 MiB needs no space");
    assert!(of(other).blocks < MIB);
    let inside = create(fs, other, "inside").expect("create");
    assert_eq!(fill(fs, disk, 20), 20);
    fs.run(|tx| op::unlink(tx, other, b"clone")).expect("unlink");
    fs.run(|tx| op::unlink(tx, root, b"snapshot")).expect("unlink");
    (0..4).for_each(|_| reap(&hosts[0]));
    assert!((50 * MIB..51 * MIB).contains(&of(dir).blocks), "{:?}", of(dir));
    assert!(matches!(fs.snapshots().create(&[(disk, inside)]), Err(FsError::NoSpace)), "a snapshot of 50 MiB in a quota of 20");
    // a rollback needs another inode for a moment
    let snapshot = create(fs, dir, "snapshot").expect("create");
    fs.snapshots().create(&[(disk, snapshot)]).expect("snapshot");
    std::assert_matches!(create(fs, dir, "one more"), Err(FsError::NoSpace));
    fs.snapshots().roll_back(disk, snapshot).expect("rollback");
    // a file with two names stays where it is
    fs.run(|tx| op::link(tx, disk, dir, b"second name")).expect("link");
    std::assert_matches!(fs.run(|tx| op::rename(tx, dir, b"disk", root, b"disk", 0)), Err(FsError::OtherQuota));
    let quota = used(fs, other).quota;
    fs.run(|tx| op::unlink(tx, other, b"inside")).expect("unlink");
    (0..2).for_each(|_| reap(&hosts[0]));
    fs.change_quota(other, b"remove", &|| true).expect("remove");
    let late = fs.change_quota(disk, format!("join {quota} {other}").as_bytes(), &|| true);
    assert!(matches!(late, Err(FsError::NoAttribute)), "the quota was removed: {late:?}");
}

/// Found by reading: two clones share a nameless version that no walk through the directories finds. And older versions of Luna did not count what
/// a version borrows.
#[test]
fn files_from_before_the_quota_count_what_they_own_together() {
    let hosts = hosts(2, |_| None);
    let fs = &hosts[0].fs;
    let dir = mkdir(fs, fs.volume.sb().root_ino, "limited");
    let [disk, copy, snapshot] = ["disk", "copy", "snapshot"].map(|name| create(fs, dir, name).expect("create"));
    assert_eq!(fill(fs, disk, 30), 30);
    fs.snapshots().clone_image(disk, copy).expect("clone");
    fs.snapshots().create(&[(disk, snapshot)]).expect("snapshot");
    assert_eq!(fill(fs, copy, 10), 10);
    for ino in [disk, copy, snapshot] {
        fs.run(|tx| version::set_inherited(tx, ino, None)).expect("as an older version left it");
    }
    set(fs, dir, 100 * MIB, 100);
    let quota = used(fs, dir).quota;
    for ino in [disk, copy, snapshot] {
        fs.change_quota(ino, format!("join {quota} {dir}").as_bytes(), &|| true).expect("join");
    }
    let now = used(&hosts[1].fs, dir).used;
    assert!((40 * MIB..41 * MIB).contains(&now.blocks) && now.files == 5, "{now:?}");
}

/// Programs use a directory while `luna quota` counts what is in it.
#[test]
fn directories_are_renamed_while_they_are_counted() {
    let hosts = hosts(2, |_| None);
    let fs = &hosts[0].fs;
    let root = fs.volume.sb().root_ino;
    let dir = mkdir(fs, root, "limited");
    let [seen, other] = ["seen", "other"].map(|name| mkdir(fs, dir, name));
    let [a, b] = ["a", "b"].map(|name| mkdir(fs, seen, name));
    create(fs, a, "file").expect("create");
    set(fs, dir, 100 * MIB, 100);
    let quota = used(fs, dir).quota;
    for ino in [seen, other] {
        fs.change_quota(ino, format!("join {quota} {dir}").as_bytes(), &|| true).expect("join");
    }
    let moved = |from, name: &str, to, new: &str, flags| fs.run(|tx| op::rename(tx, from, name.as_bytes(), to, new.as_bytes(), flags));
    moved(seen, "a", seen, "c", 0).expect("in its directory");
    moved(seen, "b", other, "b", 0).expect("into another directory of the same quota");
    moved(seen, "c", other, "b", op::RENAME_EXCHANGE).expect("exchanged");
    assert!(matches!(moved(seen, "c", root, "c", 0), Ok(())), "it does not count for the quota yet");
    std::assert_matches!(moved(root, "c", seen, "c", 0), Err(FsError::OtherQuota));
    assert_eq!(used(fs, dir).used.files, 3);
    // the walk has seen neither of them, and all must count
    std::assert_matches!(fs.change_quota(dir, b"counted", &|| false), Err(FsError::Interrupted));
    assert!(used(fs, dir).is_counting);
    fs.change_quota(dir, b"counted", &|| true).expect("counted");
    let now = used(&hosts[1].fs, dir);
    assert!(now.used.files == 5 && !now.is_counting, "{now:?}");
    let of = |ino| fs.run(|tx| Ok(inode::get(tx, ino)?.quota)).expect("inode");
    assert_eq!((of(a), of(b)), (quota, 0));
}

/// A directory that is not counted yet moves at each possible moment of the last walk, so that this misses it.
#[test]
fn the_last_walk_is_repeated_if_it_finds_something() {
    let hosts = hosts(1, |_| None);
    let fs = &hosts[0].fs;
    let dir = mkdir(fs, fs.volume.sb().root_ino, "limited");
    set(fs, dir, 100 * MIB, 100);
    let places = ["a", "b"].map(|name| mkdir(fs, dir, name));
    let [late, other] = ["late", "other"].map(|name| mkdir(fs, places[0], name));
    let quota_of = |ino| fs.run(|tx| Ok(inode::get(tx, ino)?.quota)).expect("inode");
    let mut at = 0;
    for moment in (0..8).chain(0..8) {
        [late, other].into_iter().for_each(|ino| fs.change_quota(ino, b"join 0 0", &|| true).expect("not counted"));
        let steps = Cell::new(0);
        let should_continue = || {
            if steps.replace(steps.get() + 1) == moment {
                fs.run(|tx| op::rename(tx, places[at], b"late", places[1 - at], b"late", 0)).expect("rename");
            }
            true
        };
        fs.change_quota(dir, b"counted", &should_continue).expect("counted");
        assert!(steps.get() > moment, "there was no such moment");
        assert_eq!(quota_of(late), quota_of(dir), "it moved at step {moment}");
        at = 1 - at;
    }
}

/// The runtime of a host. What another host does at this moment ends while this one pauses.
struct Pauses(Arc<Mutex<Option<Hold>>>);

impl Threads for Pauses {
    fn spawn(&self, job: Job) {
        std::thread::spawn(job);
    }
    fn wait(&self, ready: &dyn Fn() -> bool) {
        while !ready() {
            std::thread::yield_now();
        }
    }
}

impl Runtime for Pauses {
    fn now_ns(&self) -> u64 {
        wall_ns()
    }
    fn sleep(&self, long: Duration) {
        drop(self.0.lock().take());
        std::thread::sleep(long);
    }
}

/// A host has failed and is not recovered: its slot has space of the quota, and its lock is not free. Another host allocates at this moment.
#[test]
fn a_failed_host_does_not_keep_the_space_of_others() {
    let allocation = Arc::new(Mutex::new(None));
    let hosts = hosts(3, |slot| (slot == 0).then(|| Arc::new(Pauses(Arc::clone(&allocation))) as Arc<dyn Runtime>));
    let fs = &hosts[0].fs;
    let dir = mkdir(fs, fs.volume.sb().root_ino, "limited");
    set(fs, dir, 300 * MIB, 100);
    let files = ["0", "1", "2"].map(|name| create(fs, dir, name).expect("create"));
    // each gets 64 MiB
    (1..3).for_each(|n| assert_eq!(fill(&hosts[n].fs, files[n], 1), 1));
    let quota = used(fs, dir).quota;
    let slot = |n: u16| lock_names::quota(luna_format::quota::grant(quota, n));
    // the busy one is tried first
    let [busy, failed] = [1, 2].map(|n| hosts[usize::from(n)].fs.volume.locks.hold(&slot(n), Mode::Ex).expect("lock"));
    *allocation.lock() = Some(busy);
    let (done, is_done) = mpsc::channel();
    std::thread::scope(|s| {
        s.spawn(|| done.send(fill(fs, files[0], 200)));
        let written = is_done.recv_timeout(Duration::from_mins(1));
        drop(failed);
        assert_eq!(written, Ok(200), "it waits for the failed host, and another one has space left");
    });
}

/// The volume has enough space for the request, and the quota has not.
#[test]
fn a_request_for_more_than_the_quota_takes_nothing() {
    let hosts = hosts(1, |_| None);
    let fs = &hosts[0].fs;
    let dir = mkdir(fs, fs.volume.sb().root_ino, "limited");
    set(fs, dir, 100 * MIB, 100);
    let ino = create(fs, dir, "large").expect("create");
    let file = fs.open_wait(ino, libc::O_RDWR).expect("open");
    std::assert_matches!(fs.fallocate_wait(&file, 0, 0, 200 << 20), Err(FsError::NoSpace));
    assert_eq!(used(fs, dir).used, Amount { blocks: 0, files: 2 });
    assert_eq!(fill(fs, create(fs, dir, "disk").expect("create"), 90), 90);
    fs.close(file);
}

/// Whether each byte of the first `len` MiB of a file is `byte`.
fn has_only(fs: &Arc<Fs>, ino: Ino, len: u64, byte: u8) -> bool {
    let file = fs.open_wait(ino, libc::O_RDONLY).expect("open");
    let is_same = (0..len).all(|n| fs.io.read_wait(&file, n << 20, 1 << 20).expect("read").iter().all(|b| *b == byte));
    fs.close(file);
    is_same
}

/// A snapshot has the data of the disk, so the zeroes need new places. The volume has enough of them, and the quota has not.
#[test]
fn a_range_that_cannot_be_zeroed_keeps_its_data() {
    let hosts = hosts(1, |_| None);
    let fs = &hosts[0].fs;
    let dir = mkdir(fs, fs.volume.sb().root_ino, "limited");
    set(fs, dir, 70 * MIB, 100);
    let [disk, snapshot] = ["disk", "snapshot"].map(|name| create(fs, dir, name).expect("create"));
    assert_eq!(fill(fs, disk, 50), 50);
    fs.snapshots().create(&[(disk, snapshot)]).expect("snapshot");
    let zero = |mode, offset, len| {
        let file = fs.open_wait(disk, libc::O_RDWR).expect("open");
        let done = fs.fallocate_wait(&file, mode, offset, len);
        fs.close(file);
        assert!(fs.pool.drain(Duration::from_secs(30)));
        done
    };
    let before = used(fs, dir).used;
    for offset in [0, 5000] {
        std::assert_matches!(zero(FALLOC_ZERO_RANGE, offset, 50 << 20), Err(FsError::NoSpace));
        assert!(has_only(fs, disk, 50, 7), "the data is gone, and the call has failed");
        assert_eq!(used(fs, dir).used, before);
    }
    // the two ends of a hole need a block each
    for more in 0..8 {
        set(fs, dir, before.blocks + more, 100);
        match zero(FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE, 100, 1 << 20) {
            Err(FsError::NoSpace) => assert!(has_only(fs, disk, 50, 7), "one end is zeroed, and {more} blocks were free"),
            done => {
                done.expect("hole");
                assert!(more >= 2);
                break;
            }
        }
    }
    assert!(!has_only(fs, disk, 50, 7));
    set(fs, dir, 110 * MIB, 100);
    zero(FALLOC_ZERO_RANGE, 0, 50 << 20).expect("zero range");
    assert!(has_only(fs, disk, 50, 0) && has_only(fs, snapshot, 50, 7));
    // the disk has all its space
    set(fs, dir, used(fs, dir).used.blocks, 100);
    assert_eq!(fill(fs, disk, 50), 50);
}
