//! Files that several hosts use at the same time.

use crate::error::FsError;
use crate::file::tests::seek_to;
use crate::file::{FALLOC_KEEP_SIZE, WriteOptions};
use crate::file::{OpenFile, OpenMode};
use crate::metadata::extent::{Run, RunKind};
use crate::metadata::lock_names;
use crate::mount::Fs;
use crate::mount::Rounds;
use crate::op::{self, Attr, Cred, SetAttr, When};
use crate::testkit::hosts::{Ahead, Host, hosts, quiet_hosts, until_wanted};
use crate::volume::Runtime;
use crate::volume::reaper::{self, Reaped};
use crate::volume::{Needs, RunResult, Wait};
use luna_dlm::{Job, Mode, Threads};
use luna_format::Ino;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

fn create(host: &Host, name: &str) -> Ino {
    let root = host.fs.volume.sb().root_ino;
    host.fs.run(|tx| op::create(tx, root, name.as_bytes(), 0o644, 0, &Cred::default())).expect("create").ino
}

fn open(host: &Host, ino: Ino, flags: i32) -> Arc<OpenFile> {
    host.fs.open(ino, OpenMode::from_flags(flags), Wait::Yes).expect("open").expect("waited")
}

/// Starts a write. The result arrives on the channel.
fn begin_write(fs: &Arc<Fs>, f: &OpenFile, at: u64, data: &[u8]) -> Receiver<Result<u32, FsError>> {
    let (tx, rx) = mpsc::channel();
    fs.io.write(f, at, data, WriteOptions::default(), move |r: Result<u32, FsError>| drop(tx.send(r)));
    rx
}

fn write(host: &Host, f: &OpenFile, at: u64, data: &[u8]) {
    let wrote = begin_write(&host.fs, f, at, data).recv().expect("answered").expect("write");
    assert_eq!(wrote as usize, data.len());
}

fn stat(host: &Host, ino: Ino) -> Attr {
    host.fs.with_pending_writes(host.fs.run(|tx| op::getattr(tx, ino)).expect("stat"))
}

/// Changes the inode, so that `host` has it in EX and no other host has a lock on it.
fn take_ex(host: &Host, ino: Ino) {
    let set = SetAttr { mode: Some(0o600), ..SetAttr::default() };
    host.fs.run(|tx| op::setattr(tx, ino, &set, &Cred::default())).expect("chmod");
}

/// copy_file_range at the end of a file extends it by a hole. The size was read before the lock was taken, so data that another host had
/// appended in between was cut off.
#[test]
fn copying_a_hole_does_not_cut_off_data_of_another_host() {
    const FAR: u64 = 1 << 30;
    let hosts = hosts(2, |_| None);
    let (a, b) = (&hosts[0], &hosts[1]);
    let (source, target) = (create(a, "source"), create(a, "target"));
    let from = open(a, source, libc::O_RDWR);
    write(a, &from, 1 << 20, &[1; 4096]);
    let (to, theirs) = (open(a, target, libc::O_RDWR), open(b, target, libc::O_WRONLY));
    take_ex(b, target);
    // host a has the lock and is about to read the size: now host b wants to write
    let (fs, file, mine) = (Arc::clone(&b.fs), Arc::clone(&theirs), Arc::clone(&a.fs));
    let (tx, begun) = mpsc::channel();
    a.tap.before_reading(target, move || {
        tx.send(begin_write(&fs, &file, FAR, &[7; 4096])).expect("the test waits");
        until_wanted(&mine, target);
    });
    assert_eq!(a.fs.copy_range((&from, 0), (&to, 0), 1 << 20, false).expect("copy"), 1 << 20);
    assert!(a.tap.has_run());
    begun.recv().expect("begun").recv().expect("answered").expect("write");
    assert_eq!(stat(a, target).size, FAR + 4096, "the data that host b had written is gone");
    assert_eq!(a.fs.io.read_wait(&to, FAR, 4096).expect("read"), [7; 4096]);
    for (host, file) in [(a, from), (a, to), (b, theirs)] {
        host.fs.close(file);
    }
}

/// Address of the first block of a file.
fn first_block(host: &Host, f: &OpenFile) -> u64 {
    let runs = host.fs.run(|tx| crate::metadata::extent::map(tx, f.ino(), 0, 1, 1)).expect("map");
    let [Run { kind: RunKind::Written(at), .. }] = runs[..] else { panic!("{runs:?}") };
    at
}

/// An fsync may skip the flush only if no host has written since the last one. In every combination of open modes, data that was written
/// before an fsync must survive a power cut, even if the host that calls fsync has written nothing.
#[test]
fn an_fsync_covers_what_other_hosts_wrote() {
    let ways = [
        ("direct", libc::O_RDWR | libc::O_DIRECT),
        ("direct, reading", libc::O_RDONLY | libc::O_DIRECT),
        ("buffered", libc::O_RDWR),
        ("buffered, reading", libc::O_RDONLY),
        ("write-only", libc::O_WRONLY),
    ];
    let hosts = hosts(2, |_| None);
    let (a, b) = (&hosts[0], &hosts[1]);
    for (mine, flags) in ways {
        for (theirs, other) in ways.into_iter().filter(|(_, f)| f & libc::O_ACCMODE != libc::O_RDONLY) {
            let ino = create(a, &format!("{mine}, {theirs}"));
            let (f, g) = (open(a, ino, flags), open(b, ino, other));
            let filled = open(b, ino, libc::O_WRONLY);
            write(b, &filled, 0, &[1; 8192]);
            b.fs.close(filled);
            let at = first_block(a, &f);
            for n in 2..5 {
                write(b, &g, 0, &[n; 4096]);
                if flags & libc::O_ACCMODE != libc::O_WRONLY && n == 3 {
                    assert_eq!(a.fs.io.read_wait(&f, 0, 4096).expect("read"), [n; 4096]);
                }
                a.fs.io.sync_file(&f.inode, true, Wait::Yes, &Default::default()).expect("fsync");
                assert!(a.tap.is_durable(at), "{theirs} writer, {mine} syncs: write {n} would be lost in a power cut");
            }
            a.fs.close(f);
            b.fs.close(g);
        }
    }
}

/// The target has lost its cache, and with it what another host had written. That host learns it when it must give up the lock, and fails.
/// The fsync of this host must fail, too, once for each handle; not if the host had failed before the loss, or if nothing was lost.
#[test]
fn an_fsync_fails_if_the_writer_has_failed_since_the_cache_was_lost() {
    let hosts = quiet_hosts(2);
    let (a, b) = (&hosts[0], &hosts[1]);
    let failure = &a.cluster.newest_failure;
    let ino = create(a, "f");
    let (f, g) = (open(a, ino, libc::O_RDWR | libc::O_DIRECT), open(b, ino, libc::O_RDWR | libc::O_DIRECT));
    write(b, &g, 0, &[1; 8192]);
    let second = |n| {
        // A worker thread would store this time at some later moment, and take the lock from the other host for that.
        f.inode.pending_mtime.store(0, Ordering::SeqCst);
        a.fs.round(&mut Rounds::default(), Duration::from_secs(n)).expect("round");
    };
    let mut index = 0;
    for (fails_before, fails_after, is_lost) in [(false, false, false), (true, false, false), (false, true, true), (true, true, true)] {
        let mut fail = |really| {
            index += u64::from(really);
            failure.store(index, Ordering::SeqCst);
        };
        write(a, &f, 4096, &[1; 4096]);
        write(b, &g, 0, &[2; 4096]);
        a.fs.fsync(&f).expect("nothing is lost");
        assert!(b.fs.volume.locks.mode(&lock_names::inode(ino)).writes(), "an fsync without a loss takes no lock");
        fail(fails_before);
        second(1);
        a.tap.losses.fetch_add(1, Ordering::SeqCst);
        if fails_after {
            fail(true);
            second(2);
        }
        assert_eq!(a.fs.fsync(&f).is_err(), is_lost, "a host failed before the loss: {fails_before}, after it: {fails_after}");
        assert!(!b.fs.volume.locks.mode(&lock_names::inode(ino)).writes(), "the writer must flush before the fsync returns");
        a.fs.fsync(&f).expect("reported before");
        let later = open(a, ino, libc::O_RDONLY);
        a.fs.fsync(&later).expect("opened after the failure");
        a.fs.close(later);
    }
    // the disk of a guest: this host writes it, and has lost nothing
    f.inode.usage.begin(0).write(0, || ());
    a.tap.losses.fetch_add(1, Ordering::SeqCst);
    failure.fetch_add(1, Ordering::SeqCst);
    a.fs.fsync(&f).expect("another host has failed");
    a.fs.close(f);
    b.fs.close(g);
}

/// A clock that a test sets forward, in nanoseconds.
struct Clock(Arc<AtomicU64>);

impl Threads for Clock {
    fn spawn(&self, job: Job) {
        std::thread::spawn(job);
    }
    fn wait(&self, ready: &dyn Fn() -> bool) {
        while !ready() {
            std::thread::yield_now();
        }
    }
}

impl Runtime for Clock {
    fn now_ns(&self) -> u64 {
        self.0.fetch_add(1000, Ordering::SeqCst)
    }
    fn sleep(&self, _: Duration) {
        std::thread::yield_now();
    }
}

/// The target had lost its cache, and no host has missed anything. Hours later, a host fails for another reason.
#[test]
fn an_old_loss_is_no_reason_for_a_new_error() {
    let now = Arc::new(AtomicU64::new(1 << 60));
    let hosts = hosts(2, |_| Some(Arc::new(Clock(Arc::clone(&now))) as Arc<dyn Runtime>));
    let (a, b) = (&hosts[0], &hosts[1]);
    let failure = &a.cluster.newest_failure;
    let ino = create(b, "f");
    let writer = open(b, ino, libc::O_RDWR | libc::O_DIRECT);
    write(b, &writer, 0, &[1; 8192]);
    a.tap.losses.fetch_add(1, Ordering::SeqCst);
    for (hours, is_error) in [(0, true), (3, false)] {
        now.fetch_add(hours * 3600 * 1_000_000_000, Ordering::SeqCst);
        let reader = open(a, ino, libc::O_RDONLY);
        failure.fetch_add(1, Ordering::SeqCst);
        assert_eq!(a.fs.fsync(&reader).is_err(), is_error, "{hours} hours after the loss");
        a.fs.close(reader);
    }
    b.fs.close(writer);
}

/// Another host removes a file that has lost data here. Its number then has a new file, which has lost nothing.
#[test]
fn a_loss_ends_with_its_file() {
    let hosts = quiet_hosts(2);
    let (a, b) = (&hosts[0], &hosts[1]);
    let ino = create(a, "old");
    let f = open(a, ino, libc::O_RDWR);
    a.fs.io.losses.add(ino, f.inode.generation.load(Ordering::SeqCst), &FsError::Lost);
    a.fs.close(f);
    let root = b.fs.volume.sb().root_ino;
    b.fs.run(|tx| op::unlink(tx, root, b"old")).expect("unlink");
    assert_eq!(reaper::reap(&b.fs.volume, ino).expect("reap"), Reaped::Freed);
    b.fs.volume.checkpoint().expect("checkpoint");
    let name = (0..1000).map(|n| format!("new{n}")).find(|name| create(b, name) == ino).expect("the number is used again");
    let f = open(a, ino, libc::O_RDWR);
    a.fs.fsync(&f).unwrap_or_else(|e| panic!("{name}: {e}"));
    a.fs.close(f);
}

/// In the usual case no other host can have written. Then an fsync without earlier writes sends nothing.
#[test]
fn an_fsync_without_writes_sends_nothing() {
    let hosts = hosts(2, |_| None);
    let a = &hosts[0];
    let f = open(a, create(a, "f"), libc::O_RDWR | libc::O_DIRECT);
    write(a, &f, 0, &[1; 8192]);
    a.fs.io.sync_file(&f.inode, false, Wait::Yes, &Default::default()).expect("fsync");
    let before = a.tap.flushes.load(Ordering::SeqCst);
    a.fs.io.sync_file(&f.inode, true, Wait::Yes, &Default::default()).expect("fsync");
    assert_eq!(a.tap.flushes.load(Ordering::SeqCst), before);
    write(a, &f, 0, &[2; 4096]);
    a.fs.io.sync_file(&f.inode, true, Wait::Yes, &Default::default()).expect("fsync");
    assert_eq!(a.tap.flushes.load(Ordering::SeqCst), before + 1);
    a.fs.close(f);
}

/// The reaper of the host that removed the last name found the file open on another host. So the last host that closes it must free it.
#[test]
fn the_last_host_to_close_an_unlinked_file_frees_it() {
    let hosts = hosts(2, |_| None);
    let (a, b) = (&hosts[0], &hosts[1]);
    let (top, ino) = (a.fs.volume.sb().root_ino, create(a, "f"));
    let (f, other) = (open(b, ino, libc::O_RDWR), open(b, create(b, "g"), libc::O_RDWR));
    write(b, &f, 0, &[1; 1 << 20]);
    a.fs.run(|tx| op::unlink(tx, top, b"f")).expect("unlink");
    assert_eq!(reaper::reap(&a.fs.volume, ino).expect("reap"), Reaped::InUse);
    b.fs.close(f);
    b.fs.close(other);
    assert!(b.fs.pool.drain(Duration::from_mins(1)));
    assert_eq!(*b.woken.lock(), [ino], "only the orphan");
    assert_eq!(reaper::reap(&b.fs.volume, ino).expect("reap"), Reaped::Freed);
}

/// A host whose clock is slow overwrites a file of another host. The modification time must still grow.
#[test]
fn a_slow_clock_does_not_hide_a_change() {
    let behind = |n| (n == 0).then(|| Arc::new(Ahead(Duration::from_mins(1))) as Arc<dyn Runtime>);
    let hosts = hosts(2, behind);
    let (fast, slow) = (&hosts[0], &hosts[1]);
    let ino = create(fast, "f");
    let f = open(fast, ino, libc::O_RDWR | libc::O_DIRECT);
    write(fast, &f, 0, &[1; 8192]);
    let mut last = stat(fast, ino);
    type Change<'a> = (&'a str, &'a dyn Fn(&OpenFile));
    let changes: [Change<'_>; 4] = [
        ("overwrite", &|g| write(slow, g, 0, &[2; 4096])),
        ("append", &|g| write(slow, g, 8192, &[2; 4096])),
        ("truncate", &|g| assert!(slow.fs.io.truncate(&g.inode, 4096, false, Wait::Yes).expect("truncate").is_some())),
        ("allocate", &|g| assert!(slow.fs.io.fallocate(&g.inode, 0, 0, 16384, Wait::Yes).expect("fallocate").is_some())),
    ];
    for (what, change) in changes {
        let g = open(slow, ino, libc::O_RDWR | libc::O_DIRECT);
        change(&g);
        slow.fs.close(g);
        for host in [slow, fast] {
            let now = stat(host, ino);
            assert!(now.mtime_ns > last.mtime_ns && now.ctime_ns > last.ctime_ns, "{what}: {last:?}, then {now:?}");
        }
        last = stat(fast, ino);
    }
    fast.fs.close(f);
}

/// A time far in the future comes from a wrong clock. Other hosts must not adopt it, and it must not hide later changes.
#[test]
fn a_wrong_clock_is_not_adopted() {
    const YEAR: Duration = Duration::from_secs(365 * 86_400);
    let wrong = |n| (n == 0).then(|| Arc::new(Ahead(YEAR)) as Arc<dyn Runtime>);
    let hosts = hosts(2, wrong);
    let (wrong, right) = (&hosts[0], &hosts[1]);
    let ino = create(wrong, "f");
    let f = open(wrong, ino, libc::O_RDWR | libc::O_DIRECT);
    write(wrong, &f, 0, &[1; 8192]);
    wrong.fs.close(f);
    let before = stat(right, ino);
    let soon = || crate::volume::wall_ns() as i64 + 1_000_000_000;
    assert!(before.mtime_ns > soon());
    assert!(stat(right, create(right, "g")).mtime_ns < soon(), "the wrong time was adopted");
    let g = open(right, ino, libc::O_RDWR | libc::O_DIRECT);
    write(right, &g, 0, &[2; 4096]);
    assert!(stat(right, ino).mtime_ns < soon(), "the wrong time hides the change");
    right.fs.close(g);
    assert!(right.fs.pool.drain(Duration::from_mins(1)));
    // a program can set the time again
    let set = SetAttr { mtime: Some(When::Set(5)), ..SetAttr::default() };
    right.fs.run(|tx| op::setattr(tx, ino, &set, &Cred::default())).expect("utimes");
    assert_eq!(stat(right, ino).mtime_ns, 5);
}

/// Closing a file keeps blocks past the end that a program has requested, and frees those that were allocated in advance.
#[test]
fn closing_a_file_keeps_requested_blocks() {
    const MIB: u64 = 1 << 20;
    let hosts = hosts(1, |_| None);
    let a = &hosts[0];
    for (asked, kept) in [(0, 2 * MIB), (32 * MIB, 32 * MIB)] {
        let ino = create(a, &format!("f{asked}"));
        let f = open(a, ino, libc::O_RDWR);
        (0..2).for_each(|n| write(a, &f, n * MIB, &[1; 1 << 20]));
        if asked > 0 {
            a.fs.io.fallocate(&f.inode, FALLOC_KEEP_SIZE, 0, asked, Wait::Yes).expect("fallocate");
        }
        write(a, &f, 0, &[2; 4096]);
        a.fs.close(f);
        assert!(a.fs.pool.drain(Duration::from_mins(1)));
        let now = stat(a, ino);
        assert_eq!((now.size, now.blocks512 * 512), (2 * MIB, kept), "{asked} bytes requested");
        // truncation frees them
        let f = open(a, ino, libc::O_RDWR);
        a.fs.io.truncate(&f.inode, MIB, false, Wait::Yes).expect("truncate");
        a.fs.close(f);
        assert_eq!(stat(a, ino).blocks512 * 512, MIB);
    }
}

/// Does what `ls` does: looks up the name, reads the attributes, and searches for data.
fn list_file(host: &Host, name: &str, ino: Ino) -> Attr {
    let fs = &host.fs;
    let top = fs.volume.sb().root_ino;
    assert_eq!(fs.run(|tx| op::lookup(tx, top, name.as_bytes())).expect("lookup").ino, ino);
    let f = open(host, ino, libc::O_RDONLY | libc::O_DIRECT);
    assert_eq!(seek_to(fs, &f, 0, true).expect("lseek"), Some(0));
    fs.close(f);
    let mut needs = Needs::from([(lock_names::inode(ino), Mode::Cr)]);
    let RunResult::Done(a, _) = fs.volume.run_with(&mut needs, Wait::Yes, |tx| op::getattr(tx, ino)).expect("stat") else {
        panic!("waited")
    };
    fs.with_pending_writes(a)
}

/// Monitoring lists the disk files of running virtual machines every few seconds. That must not stop their writes, and must show the
/// current times.
#[test]
fn reading_attributes_takes_no_lock_from_a_writer() {
    let hosts = quiet_hosts(2);
    let (writer, other) = (&hosts[0], &hosts[1]);
    let ino = create(writer, "disk");
    let f = open(writer, ino, libc::O_RDWR | libc::O_DIRECT);
    let downgrades = || writer.fs.volume.locks.counters().downgrades;
    for round in 0..2 {
        // this write allocates, so the writer has EX: the first listing makes it write back and downgrade, but it can still overwrite
        write(writer, &f, round << 20, &[1; 1 << 20]);
        let _pin = f.inode.handle.pin();
        let mut last = list_file(other, "disk", ino);
        assert_eq!(last.size, (round + 1) << 20);
        let before = downgrades();
        for n in 0..5 {
            write(writer, &f, n * 4096, &[2; 4096]);
            let now = list_file(other, "disk", ino);
            assert!(now.mtime_ns > last.mtime_ns, "write {n} is not visible");
            last = now;
        }
        assert_eq!(downgrades(), before, "a listing took the lock from a writer");
        assert!(f.inode.handle.available_mode().covers(Mode::Cw));
    }
    writer.fs.close(f);
}

/// The lock is pinned while the file is written, not while it is only open for writing.
#[test]
fn a_lock_is_pinned_until_a_round_without_writes() {
    let hosts = quiet_hosts(1);
    let a = &hosts[0];
    let f = open(a, create(a, "f"), libc::O_RDWR | libc::O_DIRECT);
    let is_pinned = |second| {
        a.fs.round(&mut Rounds::default(), Duration::from_secs(second)).expect("round");
        f.inode.pin.lock().is_some()
    };
    assert!(!is_pinned(1), "open");
    write(a, &f, 0, &[1; 8192]);
    assert!(is_pinned(2), "allocated");
    write(a, &f, 0, &[2; 4096]);
    assert!(is_pinned(3), "overwritten");
    assert!(!is_pinned(4), "idle");
    a.fs.close(f);
}

/// A host that has the file open keeps its CR lock, and the times that came with it. It releases the lock every 30 s to get new ones.
#[test]
fn times_of_an_open_file_are_at_most_30_s_old() {
    let hosts = hosts(2, |_| None);
    let (writer, reader) = (&hosts[0], &hosts[1]);
    let ino = create(writer, "f");
    let (f, g) = (open(writer, ino, libc::O_RDWR | libc::O_DIRECT), open(reader, ino, libc::O_RDONLY | libc::O_DIRECT));
    write(writer, &f, 0, &[1; 8192]);
    reader.fs.io.read_wait(&g, 0, 4096).expect("read");
    write(writer, &f, 0, &[2; 4096]);
    reader.fs.round(&mut Rounds::default(), Duration::from_secs(31)).expect("round");
    while reader.fs.volume.locks.mode(&lock_names::inode(ino)) != Mode::Nl {
        std::thread::yield_now();
    }
    assert_eq!(list_file(reader, "f", ino).mtime_ns, list_file(writer, "f", ino).mtime_ns);
    writer.fs.close(f);
    reader.fs.close(g);
}

/// Two hosts write one file in turn. The time of a write stays in memory then, and other hosts get it with the lock: a host that gives the
/// lock to another writer sends nothing to the LUN.
#[test]
fn a_transfer_between_two_writers_sends_nothing() {
    let hosts = quiet_hosts(2);
    let (a, b) = (&hosts[0], &hosts[1]);
    let ino = create(a, "f");
    let (f, g) = (open(a, ino, libc::O_RDWR), open(b, ino, libc::O_RDWR));
    write(a, &f, 0, &[1; 8192]);
    a.fs.volume.checkpoint().expect("checkpoint");
    let mut last = stat(a, ino);
    for n in 2..5 {
        write(a, &f, 0, &[n; 4096]);
        a.tap.take_requests();
        assert_eq!(b.fs.io.read_wait(&g, 0, 4096).expect("read"), [n; 4096]);
        assert_eq!(a.tap.take_requests(), "", "host a sent something before host b could read");
        let now = stat(b, ino);
        assert!(now.mtime_ns > last.mtime_ns, "write {n} is not visible: {last:?}, then {now:?}");
        last = now;
        b.tap.take_requests();
        write(a, &f, 4096, &[n; 4096]);
        assert_eq!(b.tap.take_requests(), "", "host b has written nothing, and sent something");
    }
    a.fs.close(f);
    b.fs.close(g);
}

/// Each host reads what the other has written, and then writes. The lock goes over once, and the old holder sends only a flush.
#[test]
fn a_turn_is_one_transfer() {
    take_turns(false);
}

/// No release has stored the time of the last write then.
#[test]
fn the_time_of_the_last_turn_is_stored_at_the_close() {
    take_turns(true);
}

fn take_turns(closes_at_once: bool) {
    let hosts = quiet_hosts(2);
    let ino = create(&hosts[0], "f");
    let files = [0, 1].map(|h| open(&hosts[h], ino, libc::O_RDWR));
    write(&hosts[0], &files[0], 0, &[0; 4096]);
    let requests = || hosts.iter().map(|h| h.fs.volume.locks.counters().requests).sum::<u64>();
    let read = |h: usize| hosts[h].fs.io.read_wait(&files[h], 0, 4096).expect("read")[0];
    let mut last = 0;
    for n in 1..=12 {
        let (me, other, before) = (usize::from(n % 2), usize::from(1 - n % 2), requests());
        hosts[other].tap.take_requests();
        assert_eq!(read(me), n - 1);
        let shown = stat(&hosts[me], ino).mtime_ns;
        assert!(shown > last, "the time of write {n} is not visible");
        last = shown;
        write(&hosts[me], &files[me], 0, &[n; 4096]);
        if n > 6 {
            assert_eq!((requests() - before, hosts[other].tap.take_requests().as_str()), (1, "f"), "turn {n}");
        }
    }
    // when both only read, they soon share the lock
    let reads = |count: usize| (0..count).for_each(|n| assert_eq!(read((n + 1) % 2), 12));
    reads(if closes_at_once { 1 } else { 4 });
    let before = requests();
    reads(if closes_at_once { 0 } else { 4 });
    assert_eq!(requests(), before);
    let (shown, stored) = (stat(&hosts[1], ino).mtime_ns, || hosts[1].fs.run(|tx| op::getattr(tx, ino)).expect("stat").mtime_ns);
    assert!(shown > last && (stored() < shown) == closes_at_once);
    for (host, file) in hosts.iter().zip(files) {
        host.fs.close(file);
    }
    // the last close stores the time, on another thread
    let is_stored = |_| {
        std::thread::sleep(Duration::from_millis(5));
        stored() == shown
    };
    assert!((0..4000).any(is_stored));
}

/// A backup copies files with a new modification time. After a write and then a change of the mode, by the same host or by another one, the
/// file must have the time of the write. It was lost: the inode had a newer change time when the time of the write was to be stored.
#[test]
fn a_change_of_the_mode_keeps_the_time_of_the_last_write() {
    let hosts = hosts(2, |_| None);
    let (a, b) = (&hosts[0], &hosts[1]);
    for flags in [libc::O_RDWR, libc::O_RDWR | libc::O_DIRECT] {
        for changer in [a, b] {
            let ino = create(a, &format!("{flags} {}", changer.fs.volume.slot));
            let (f, g) = (open(a, ino, flags), open(b, ino, flags));
            write(a, &f, 0, &[1; 8192]);
            b.fs.io.read_wait(&g, 0, 4096).expect("read");
            let before = stat(b, ino).mtime_ns;
            write(a, &f, 0, &[2; 4096]);
            b.fs.io.read_wait(&g, 0, 4096).expect("read");
            take_ex(changer, ino);
            a.fs.close(f);
            b.fs.close(g);
            for host in [a, b] {
                let inode = host.fs.run(|tx| op::getattr(tx, ino)).expect("stat");
                assert!(inode.mtime_ns > before, "the inode has the time before the write: {inode:?}");
            }
        }
    }
}

/// The time of a write that only the lock carries would be lost when no host has the lock any more. So it is stored when the file is idle.
#[test]
fn the_time_of_an_idle_file_is_stored() {
    let hosts = quiet_hosts(2);
    let (a, b) = (&hosts[0], &hosts[1]);
    let ino = create(a, "f");
    let (f, g) = (open(a, ino, libc::O_RDWR), open(b, ino, libc::O_RDWR));
    write(a, &f, 0, &[1; 8192]);
    a.fs.volume.checkpoint().expect("checkpoint");
    write(a, &f, 0, &[2; 4096]);
    b.fs.io.read_wait(&g, 0, 4096).expect("read");
    let inode = || b.fs.run(|tx| op::getattr(tx, ino)).expect("stat").mtime_ns;
    let shown = stat(b, ino).mtime_ns;
    assert!(inode() < shown, "only the lock carries the time");
    let mut rounds = Rounds::default();
    for second in [31, 32, 62] {
        a.fs.round(&mut rounds, Duration::from_secs(second)).expect("round");
    }
    while a.fs.inodes.find(ino).is_some_and(|n| n.pending_mtime.load(Ordering::Acquire) != 0) {
        std::thread::yield_now();
    }
    assert_eq!(inode(), shown);
    a.fs.close(f);
    b.fs.close(g);
}

/// Storing the time needs EX. A request for EX that waits for another host, which may have failed, would stop all use of the file here.
#[test]
fn a_time_that_cannot_be_stored_stops_no_write() {
    let hosts = quiet_hosts(2);
    let (a, b) = (&hosts[0], &hosts[1]);
    let ino = create(a, "f");
    let (f, g) = (open(a, ino, libc::O_RDWR | libc::O_DIRECT), open(b, ino, libc::O_RDWR | libc::O_DIRECT));
    write(a, &f, 0, &[1; 8192]);
    write(b, &g, 0, &[2; 4096]);
    write(a, &f, 0, &[3; 4096]);
    let used = b.fs.volume.locks.hold(&lock_names::inode(ino), Mode::Cw).expect("hold");
    let mut rounds = Rounds::default();
    for second in [31, 32, 62] {
        a.fs.round(&mut rounds, Duration::from_secs(second)).expect("round");
        write(a, &f, 4096, &[4; 4096]);
    }
    drop(used);
    a.fs.close(f);
    b.fs.close(g);
}

/// The target may keep written data in a volatile cache. Also data that no program syncs must be durable after a few seconds.
#[test]
fn written_data_is_flushed_after_a_while() {
    let hosts = quiet_hosts(1);
    let a = &hosts[0];
    let f = open(a, create(a, "f"), libc::O_RDWR | libc::O_DIRECT);
    write(a, &f, 0, &[1; 8192]);
    a.fs.volume.checkpoint().expect("checkpoint");
    write(a, &f, 0, &[2; 4096]);
    let (at, mut rounds) = (first_block(a, &f), Rounds::default());
    for second in [1, 6] {
        a.fs.round(&mut rounds, Duration::from_secs(second)).expect("round");
        assert_eq!(a.tap.is_durable(at), second == 6, "after {second} s");
    }
    a.fs.close(f);
}

/// The requests of a change and of the fsync after it; and their round trips on a block device, where a forced write is a write and a
/// flush. An NBD target with FUA needs one for a forced write.
#[test]
fn an_fsync_sends_only_what_is_needed() {
    let hosts = quiet_hosts(1);
    let host = &hosts[0];
    let create = |name| open(host, create(host, name), libc::O_RDWR | libc::O_DIRECT);
    let (fs, busy, f) = (&host.fs, create("busy"), create("f"));
    write(host, &busy, 0, &[1; 8192]);
    fs.volume.sync_all().expect("sync");
    let sync =
        |f: &OpenFile, data_only| assert!(fs.io.sync_file(&f.inode, data_only, Wait::Yes, &Default::default()).expect("fsync").is_some());
    let top = fs.volume.sb().root_ino;
    type Case<'a> = (&'a str, &'a str, usize, &'a dyn Fn());
    let cases: [Case<'_>; 9] = [
        ("first write", "wfW", 4, &|| {
            write(host, &f, 0, &[1; 8192]);
            sync(&f, false);
        }),
        ("overwrite", "wwf", 3, &|| {
            write(host, &f, 0, &[2; 4096]);
            sync(&f, false);
        }),
        ("overwrite and fdatasync", "wf", 2, &|| {
            write(host, &f, 0, &[3; 4096]);
            sync(&f, true);
        }),
        ("the time of that write", "W", 2, &|| sync(&f, false)),
        ("nothing", "", 0, &|| sync(&f, false)),
        ("create", "W", 2, &|| sync(&create("g"), false)),
        ("create and write a byte", "W", 2, &|| {
            let g = create("h");
            write(host, &g, 0, &[1]);
            sync(&g, false);
        }),
        ("create and write a block", "wfW", 4, &|| {
            let g = create("i");
            write(host, &g, 0, &[1; 4096]);
            sync(&g, false);
        }),
        ("create beside a guest that writes", "wW", 3, &|| {
            write(host, &busy, 0, &[2; 4096]);
            create("j");
            fs.io.sync_dir(top, Wait::Yes, &Default::default()).expect("fsync");
        }),
    ];
    for (what, requests, round_trips, act) in cases {
        host.tap.take_requests();
        act();
        let sent = host.tap.take_requests().replace(['r', 'z'], "");
        assert_eq!((sent.as_str(), sent.len() + sent.matches('W').count()), (requests, round_trips), "{what}");
    }
}

/// RWF_DSYNC counts for one write, and fcntl(2) may have set or cleared O_APPEND since the file was opened.
#[test]
fn a_write_follows_its_own_flags() {
    let hosts = quiet_hosts(1);
    let host = &hosts[0];
    let f = open(host, create(host, "f"), libc::O_RDWR | libc::O_DIRECT | libc::O_APPEND);
    write(host, &f, 0, &[1; 8192]);
    host.fs.volume.sync_all().expect("sync");
    for (sync, append, size, requests) in [(false, false, 8192, "w"), (true, false, 8192, "W"), (false, true, 12288, "w")] {
        host.tap.take_requests();
        let options = WriteOptions { sync, append: Some(append), ..WriteOptions::default() };
        let (tx, rx) = mpsc::channel();
        host.fs.io.write(&f, 0, &[2; 4096], options, move |got: Result<u32, FsError>| drop(tx.send(got)));
        assert_eq!(rx.recv().expect("answered").expect("write"), 4096);
        assert_eq!((stat(host, f.ino()).size, host.tap.take_requests().replace(['r', 'z'], "").as_str()), (size, requests));
    }
}

/// Guests that share a disk write their sectors side by side. Each host must leave the others' alone, without taking the file from them.
#[test]
fn neighbouring_sectors_are_written_at_the_same_time() {
    let hosts = quiet_hosts(2);
    let ino = create(&hosts[0], "shared");
    let files: Vec<_> = hosts.iter().map(|host| open(host, ino, libc::O_RDWR | libc::O_DIRECT)).collect();
    write(&hosts[0], &files[0], 0, &[9; 8192]);
    std::thread::scope(|scope| {
        for (n, (host, f)) in hosts.iter().zip(&files).enumerate() {
            scope.spawn(move || {
                for round in 0..200 {
                    // over the end of the first block
                    write(host, f, 3584 + n as u64 * 1024, &[round; 1024]);
                    let got = host.fs.pread(f, 3584 + n as u64 * 1024, 1024, |_| ()).expect("read");
                    assert!(got.iter().all(|byte| *byte == round), "host {n} lost write {round}");
                }
            });
        }
    });
    for (n, host) in hosts.iter().enumerate() {
        host.tap.take_requests();
        write(host, &files[n], n as u64 * 512, &[1; 512]);
        assert_eq!(host.tap.take_requests(), "w", "one request, without a read");
        assert_eq!(files[n].inode.handle.available_mode(), Mode::Cw, "host {n} has taken the file from the other one");
    }
    let all = hosts[1].fs.pread(&files[1], 0, 8192, |_| ()).expect("read");
    let expected = [(0, 1), (1023, 1), (1024, 9), (3583, 9), (3584, 199), (5631, 199), (5632, 9), (8191, 9)];
    assert!(expected.iter().all(|(at, byte)| all[*at] == *byte), "{:?}", expected.map(|(at, _)| all[at]));
}
