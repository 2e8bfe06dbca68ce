//! While one program waits for the disk, requests of others that need only the caches must get replies. Tested with a slow disk, with a
//! disk that was quick until then, and with one that alternates.
//!
//! The tests check the order of events, not times: the disk delays a request until the others have their replies.

use crate::common::{Aligned, Mounted};
use luna_lun::memory::MemoryDisk;
use luna_lun::{Disk, Durability, Geometry, Result};
use parking_lot::{Condvar, Mutex};
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// The requests that the disk delays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Held {
    Nothing,
    Reads,
    /// Flushes and forced writes.
    Flushes,
}

/// What [`Disk::is_quick`] returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pace {
    Slow,
    Quick,
    /// Alternates.
    Changing,
}

/// A disk in memory that delays some requests until the test releases them.
struct HoldingDisk {
    inner: MemoryDisk,
    pace: Pace,
    asked: AtomicU32,
    held: Mutex<(Held, u32)>,
    changed: Condvar,
}

impl HoldingDisk {
    fn new(pace: Pace) -> Arc<Self> {
        let (held, changed) = (Mutex::new((Held::Nothing, 0)), Condvar::new());
        Arc::new(Self { inner: MemoryDisk::new(1 << 30), pace, asked: AtomicU32::new(0), held, changed })
    }

    fn hold(&self, what: Held) {
        self.held.lock().0 = what;
        self.changed.notify_all();
    }

    /// Waits until a request is delayed.
    fn wait_held(&self) {
        let (mut held, until) = (self.held.lock(), Instant::now() + Duration::from_secs(30));
        while held.1 == 0 {
            assert!(!self.changed.wait_until(&mut held, until).timed_out(), "no request reached the disk");
        }
    }

    fn wait_while_held(&self, kind: Held) {
        let mut held = self.held.lock();
        held.1 += 1;
        self.changed.notify_all();
        while held.0 == kind {
            self.changed.wait(&mut held);
        }
        held.1 -= 1;
    }
}

impl Disk for HoldingDisk {
    fn geometry(&self) -> Geometry {
        self.inner.geometry()
    }

    fn describe(&self) -> String {
        "a disk that holds requests".into()
    }

    fn is_quick(&self, _: Durability) -> bool {
        match self.pace {
            Pace::Slow => false,
            Pace::Quick => true,
            Pace::Changing => self.asked.fetch_add(1, Ordering::Relaxed).is_multiple_of(2),
        }
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        self.wait_while_held(Held::Reads);
        self.inner.read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        if durability == Durability::Fua {
            self.wait_while_held(Held::Flushes);
        }
        self.inner.write_at(buf, offset, durability)
    }

    fn flush(&self) -> Result<()> {
        self.wait_while_held(Held::Flushes);
        self.inner.flush()
    }

    fn discard(&self, offset: u64, len: u64) -> Result<()> {
        self.inner.discard(offset, len)
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        self.inner.write_zeroes(offset, len)
    }
}

/// Checks that requests for cached attributes get replies while `waits` is blocked by a delayed request of the kind `held`.
fn others_get_replies(disk: &HoldingDisk, held: Held, known: &Path, waits: impl FnOnce() + Send) {
    let over = AtomicBool::new(false);
    disk.hold(held);
    std::thread::scope(|scope| {
        // release the disk even if the test fails, or the threads of this process hang
        let _release = Release(disk);
        scope.spawn(|| {
            waits();
            over.store(true, Ordering::SeqCst);
        });
        disk.wait_held();
        let (said, heard) = std::sync::mpsc::channel();
        scope.spawn(move || {
            for _ in 0..20 {
                said.send(fs::metadata(known).map(|m| m.len()).map_err(|e| e.kind())).expect("heard");
            }
        });
        for n in 0..20 {
            let got = heard.recv_timeout(Duration::from_secs(30));
            assert_eq!(got, Ok(Ok(5)), "stat {n} of a cached file while another program waits for the disk");
        }
        assert!(!over.load(Ordering::SeqCst), "the delayed program did not wait");
    });
    assert!(over.load(Ordering::SeqCst));
}

struct Release<'a>(&'a HoldingDisk);

impl Drop for Release<'_> {
    fn drop(&mut self) {
        self.0.hold(Held::Nothing);
    }
}

fn direct(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).create(true).custom_flags(libc::O_DIRECT).open(path).expect("open")
}

fn run_with_delays(pace: Pace) {
    let disk = HoldingDisk::new(pace);
    let Some(m) = Mounted::on(Arc::clone(&disk) as _) else { return };
    let data = direct(&m.dir.join("data"));
    data.write_all_at(Aligned::new(1 << 20, 1).bytes(), 0).expect("write");
    for n in 0..50 {
        fs::create_dir(m.dir.join(format!("d{n}"))).expect("mkdir");
        fs::write(m.dir.join(format!("d{n}/f")), "x").expect("write");
        let odd = OpenOptions::new().read(true).append(true).create(true).open(m.dir.join("odd")).expect("open");
        odd.write_all_at(&[3; 5000], 0).and_then(|()| odd.sync_all()).expect("append");
    }
    fs::write(m.dir.join("known"), "known").expect("write");
    drop(data);
    // with empty caches
    let m = m.again();
    let (known, data) = (m.dir.join("known"), direct(&m.dir.join("data")));
    assert_eq!(fs::metadata(&known).expect("stat").len(), 5);

    others_get_replies(&disk, Held::Reads, &known, || assert_eq!(fs::read(m.dir.join("d1/f")).expect("read"), b"x"));
    others_get_replies(&disk, Held::Reads, &known, || {
        let mut got = Aligned::new(4096, 0);
        data.read_exact_at(got.bytes_mut(), 8192).expect("read");
        assert_eq!(got.bytes()[0], 1);
    });
    others_get_replies(&disk, Held::Flushes, &known, || {
        data.write_all_at(Aligned::new(4096, 2).bytes(), 0).expect("write");
        data.sync_all().expect("fsync");
    });
    others_get_replies(&disk, Held::Flushes, &known, || {
        fs::write(m.dir.join("new"), "new").expect("write");
        File::open(&m.dir).expect("open").sync_all().expect("fsync of a directory");
    });
    drop(data);
    assert_eq!(m.fs.lane_counts().waits, 0, "a FUSE thread waited although it must not");
}

#[test]
#[ignore = "needs root: make test-unit"]
fn a_slow_disk_does_not_delay_cached_requests() {
    run_with_delays(Pace::Slow);
}

#[test]
#[ignore = "needs root: make test-unit"]
fn a_disk_that_was_quick_does_not_delay_cached_requests() {
    run_with_delays(Pace::Quick);
}

#[test]
#[ignore = "needs root: make test-unit"]
fn a_disk_of_changing_speed_does_not_delay_cached_requests() {
    run_with_delays(Pace::Changing);
}
