//! Files whose blocks the kernel uses past this process.

use crate::file::{MoveWatcher, OpenFile, OpenMode, Passthrough};
use crate::metadata::extent::{Run, RunKind};
use crate::metadata::lock_names;
use crate::op::{self, Cred};
use crate::testkit::hosts::{Host, hosts, quiet_hosts};
use crate::volume::Wait;
use luna_format::BLOCK_U64;
use luna_lun::Durability;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(in crate::file) const BLOCKS: u64 = 40;

const BLOCK: [u8; BLOCK_U64 as usize] = [7; BLOCK_U64 as usize];

/// Notes the blocks that move.
#[derive(Default)]
pub(in crate::file) struct Moves(pub(in crate::file) Mutex<Vec<u64>>);

impl MoveWatcher for Moves {
    fn before_move(&self, runs: &[Run]) {
        self.0.lock().extend(runs.iter().flat_map(|run| run.logical..run.logical + run.len));
    }
}

pub(in crate::file) fn create(host: &Host, name: &str) -> u64 {
    let root = host.fs.volume.sb().root_ino;
    host.fs.run(|tx| op::create(tx, root, name.as_bytes(), 0o644, 0, &Cred::default())).expect("create").ino
}

/// A thin file whose first block is written, open as the daemon opens an attached disk.
pub(in crate::file) fn disk(host: &Host) -> Arc<OpenFile> {
    let file = open(host, create(host, "disk"));
    host.fs.ftruncate(&file, BLOCKS * BLOCK_U64).expect("truncate");
    write(host, &file, 0);
    file
}

pub(in crate::file) fn write(host: &Host, file: &OpenFile, block: u64) {
    host.fs.pwrite(file, block * BLOCK_U64, &BLOCK, |_| ()).expect("write");
}

pub(in crate::file) fn passthrough(host: &Host, file: &OpenFile) -> Passthrough {
    let watcher: Arc<dyn MoveWatcher> = Arc::new(Moves::default());
    host.fs.attach(file).expect("attach").passthrough(&watcher).expect("access")
}

pub(in crate::file) fn map_is_durable(host: &Host, file: &OpenFile) -> bool {
    host.fs.volume.last_change(&lock_names::inode(file.ino())).is_none_or(|seq| seq <= host.fs.volume.journal.durable())
}

pub(in crate::file) fn open(host: &Host, ino: u64) -> Arc<OpenFile> {
    host.fs.open(ino, OpenMode::from_flags(libc::O_WRONLY | libc::O_DIRECT), Wait::Yes).expect("open").expect("waited")
}

pub(in crate::file) fn until(what: &str, mut is_true: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !is_true() {
        assert!(begun.elapsed() < Duration::from_secs(20), "{what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Otherwise blocks would read as zeroes after a power cut, although the guest has written and flushed them.
#[test]
fn the_map_is_durable_when_flushes_do_not_reach_the_file() {
    let hosts = quiet_hosts(1);
    let host = &hosts[0];
    let file = disk(host);
    assert!(!map_is_durable(host, &file));
    passthrough(host, &file).runs();
    assert!(map_is_durable(host, &file), "a map that the kernel gets");
    let attached = host.fs.attach(&file).expect("attach");
    write(host, &file, 1);
    assert!(!map_is_durable(host, &file), "first writes wait for nothing");
    let bypass = attached.bypass_flushes().expect("sync");
    assert!(map_is_durable(host, &file), "earlier writes");
    write(host, &file, 2);
    assert!(map_is_durable(host, &file), "a first write");
    host.fs.fallocate_wait(&file, crate::file::FALLOC_PUNCH_HOLE | crate::file::FALLOC_KEEP_SIZE, 0, BLOCK_U64).expect("punch");
    assert!(map_is_durable(host, &file), "zeroes");
    drop(bypass);
    write(host, &file, 3);
    assert!(!map_is_durable(host, &file));
    host.fs.close(file);
}

#[test]
fn an_fsync_flushes_what_the_kernel_may_have_written() {
    let hosts = quiet_hosts(1);
    let host = &hosts[0];
    let file = disk(host);
    let mut access = Some(passthrough(host, &file));
    let RunKind::Written(at) = access.as_ref().expect("access").runs()[0].kind else { panic!("not written") };
    for ends in [false, false, true] {
        host.fs.volume.disk.write_at(&BLOCK, at * BLOCK_U64, Durability::Plain).expect("write");
        access.take_if(|_| ends);
        assert!(!host.tap.is_durable(at));
        host.fs.fsync(&file).expect("fsync");
        assert!(host.tap.is_durable(at));
    }
    host.fs.close(file);
}

#[test]
fn the_kernel_learns_of_each_lent_block_that_moves() {
    let hosts = quiet_hosts(1);
    let host = &hosts[0];
    let file = disk(host);
    (1..4).for_each(|block| write(host, &file, block));
    host.fs.snapshots().create(&[(file.ino(), create(host, "snapshot"))]).expect("snapshot");
    let (attached, moves) = (host.fs.attach(&file).expect("attach"), Arc::new(Moves::default()));
    let access = attached.passthrough(&(Arc::clone(&moves) as _)).expect("access");
    std::assert_matches!(access.runs()[0].kind, RunKind::Inherited(_));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| [2, 2, 9, 0].map(|block| write(host, &file, block)));
        let mut access = Some(access);
        until("the writes end", || {
            assert!(access.take_if(|access| access.is_wanted()).is_none(), "first writes need no end of the access");
            writer.is_finished()
        });
    });
    assert_eq!(*moves.0.lock(), [2, 0], "not overwrites, not holes");
    host.fs.close(file);
}

#[test]
fn several_hosts_have_access_until_one_changes_the_file() {
    let hosts = hosts(2, |_| None);
    let (a, b) = (&hosts[0], &hosts[1]);
    let mine = disk(a);
    let theirs = open(b, mine.ino());
    for (changer, size) in [(a, BLOCKS + 1), (b, BLOCKS)] {
        let (first, second) = (passthrough(a, &mine), passthrough(b, &theirs));
        std::thread::sleep(Duration::from_millis(20));
        assert!(!first.is_wanted() && !second.is_wanted(), "the two exclude each other");
        std::thread::scope(|scope| {
            let file = open(changer, mine.ino());
            let change = scope.spawn(move || {
                changer.fs.ftruncate(&file, size * BLOCK_U64).expect("truncate");
                changer.fs.close(file);
            });
            until("the owners learn that the file is wanted", || first.is_wanted() || second.is_wanted());
            assert!(!change.is_finished());
            // the change may wait for one after the other
            let mut left = vec![first, second];
            until("the change ends", || {
                left.retain(|access| !access.is_wanted());
                change.is_finished()
            });
        });
        assert_eq!(passthrough(b, &theirs).runs().iter().map(|run| run.len).sum::<u64>(), size);
    }
    a.fs.close(mine);
    b.fs.close(theirs);
}
