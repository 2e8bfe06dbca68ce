//! A slow LUN: no thread that reads `/dev/fuse` may wait for it, and its requests overlap and complete in any order.

use luna_lun::{DataQueue, Disk, Durability, Geometry, ReadDone, Result, WriteDone};
use luna_sys::Workers;
use std::sync::Arc;
use std::time::Duration;

/// A disk that never counts as quick.
pub(crate) struct SlowDisk(pub(crate) Arc<dyn Disk>);

impl Disk for SlowDisk {
    fn geometry(&self) -> Geometry {
        self.0.geometry()
    }
    fn describe(&self) -> String {
        self.0.describe()
    }
    fn is_quick(&self, _: Durability) -> bool {
        false
    }
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        self.0.read_at(buf, offset)
    }
    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        self.0.write_at(buf, offset, durability)
    }
    fn flush(&self) -> Result<()> {
        self.0.flush()
    }
    fn discard(&self, offset: u64, len: u64) -> Result<()> {
        self.0.discard(offset, len)
    }
    fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        self.0.write_zeroes(offset, len)
    }
}

/// Completes each request after a random time of at most this long, on a thread of its own.
pub(crate) struct LateQueue {
    disk: Arc<dyn Disk>,
    workers: Workers,
    latest: Duration,
}

impl LateQueue {
    pub(crate) fn new(disk: Arc<dyn Disk>, latest: Duration) -> Self {
        Self { disk, workers: Workers::new("late", 64), latest }
    }

    fn later(&self, request: impl FnOnce(&dyn Disk) + Send + 'static) {
        let (disk, wait) = (Arc::clone(&self.disk), self.latest.mul_f64(fastrand::f64()));
        self.workers.spawn(Box::new(move || {
            std::thread::sleep(wait);
            request(&*disk);
        }));
    }
}

impl DataQueue for LateQueue {
    fn read(&self, offset: u64, len: u32, done: ReadDone) {
        self.later(move |disk| {
            let mut buf = vec![0; len as usize];
            let got = disk.read_at(&mut buf, offset);
            done(got.map(|()| &buf[..]));
        });
    }
    fn write(&self, offset: u64, data: &[u8], durability: Durability, done: WriteDone) {
        let data = data.to_vec();
        self.later(move |disk| done(disk.write_at(&data, offset, durability)));
    }
    fn flush(&self, done: WriteDone) {
        self.later(move |disk| done(disk.flush()));
    }
    fn poll_completions(&self, _more: &dyn Fn() -> bool) {}
    fn send_buffered(&self) {}
}
