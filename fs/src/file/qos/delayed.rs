//! Requests that wait because their image has reached its QoS limit (`limit.rs`).
//!
//! A request waits before it takes any lock, so it holds up neither other hosts nor snapshots. The thread that reads `/dev/fuse` only
//! queues it. One worker thread of the mount wakes up for all images, and exists only while requests wait.
//!
//! Invariants:
//! - An image without a limit costs one load of a flag.
//! - A write-back of mapped pages does not wait, nor does a page that is read while the kernel invalidates the pages of the file: an unmount
//!   or the release of a lock waits for them. They are charged, so that later requests wait longer.

use crate::file::OpenFile;
use crate::file::io::FileIo;
use crate::file::open::open_inode::OpenInode;
use crate::file::qos::limiter::{DelayedRequest, Job};
use crate::file::read::ReadReply;
use crate::file::write::pending::WriteReply;
use crate::file::write::request::WriteOptions;
use crate::volume::Ticket;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The shortest sleep of the worker thread. With a high limit, each wakeup starts several requests, which the burst allowance covers.
const MIN_SLEEP: Duration = Duration::from_millis(1);
/// The longest sleep, which bounds how late the thread notices a new limit, a newly throttled image, or an invalidation.
const MAX_SLEEP: Duration = Duration::from_millis(10);

impl FileIo {
    /// [`Self::read`], as soon as the limit of the image allows it.
    pub(crate) fn read_within_limit(self: &Arc<Self>, file: &Arc<OpenFile>, offset: u64, len: u32, page: bool, reply: impl ReadReply) {
        if self.may_start(&file.inode, u64::from(len), || page && file.inode.pages.is_invalidating()) {
            return self.read(file, offset, len, page, reply);
        }
        let io = Arc::clone(self);
        let theirs = Arc::clone(file);
        self.delay(&file.inode, u64::from(len), page, Box::new(move || io.read(&theirs, offset, len, page, reply)));
    }

    /// [`Self::write_for`], as soon as the limit of the image allows it.
    pub(crate) fn write_within_limit(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        offset: u64,
        data: &[u8],
        options: WriteOptions,
        ticket: Ticket,
        reply: impl WriteReply,
    ) {
        let len = data.len() as u64;
        // A write-back does not wait: an unmount waits for it, and if that takes too long, the data is lost. It is charged.
        if self.may_start(&file.inode, len, || options.is_writeback) {
            return self.write_through_gate(file, offset, data, options, ticket, reply);
        }
        let io = Arc::clone(self);
        let theirs = Arc::clone(file);
        let data = self.copies.copy(data);
        let write = move || io.write_through_gate(&theirs, offset, data.bytes(), options, ticket, reply);
        self.delay(&file.inode, len, false, Box::new(write));
    }

    fn may_start(&self, inode: &OpenInode, bytes: u64, must_run: impl FnOnce() -> bool) -> bool {
        !inode.limiter.has_limit.load(Ordering::Relaxed) || inode.limiter.admit(self.now_for_limits(), bytes, must_run())
    }

    fn now_for_limits(&self) -> u64 {
        self.volume.monotonic().as_nanos() as u64
    }

    fn delay(self: &Arc<Self>, inode: &Arc<OpenInode>, bytes: u64, is_page: bool, job: Job) {
        inode.limiter.state.lock().waiting.push_back(DelayedRequest { bytes, is_page, job });
        let mut throttled = self.waiting.for_qos.lock();
        if !throttled.inodes.iter().any(|other| Arc::ptr_eq(other, inode)) {
            throttled.inodes.push(Arc::clone(inode));
        }
        if !std::mem::replace(&mut throttled.has_worker, true) {
            let io = Arc::clone(self);
            // Every thread of `spawn` could be waiting for a host that is waiting for these requests.
            self.pool.spawn_transaction(move || while io.start_delayed() {});
        }
    }

    /// Starts the requests that may start now, then sleeps. Returns `false` when no request waits.
    fn start_delayed(self: &Arc<Self>) -> bool {
        let now = self.now_for_limits();
        let ignores_limits = self.has_ended() || self.is_draining.load(Ordering::Acquire) || self.volume.check_active().is_err();
        let mut all = Vec::new();
        let mut sleep = MAX_SLEEP;
        let mut throttled = self.waiting.for_qos.lock();
        throttled.inodes.retain(|inode| {
            let mut ready = Vec::new();
            let is_invalidating = inode.pages.is_invalidating();
            let next = inode.limiter.take_ready(now, |request| ignores_limits || request.is_page && is_invalidating, &mut ready);
            all.push(ready);
            sleep = next.map_or(sleep, |next| sleep.min(Duration::from_nanos(next)));
            next.is_some()
        });
        let has_waiting = !throttled.inodes.is_empty();
        throttled.has_worker = has_waiting;
        drop(throttled);
        for jobs in all.into_iter().filter(|jobs| !jobs.is_empty()) {
            let io = Arc::clone(self);
            // Reading a mapping may wait for the LUN, and must not hold up other images.
            self.pool.spawn_disk(move || {
                jobs.into_iter().for_each(|job| job());
                io.poll_completions();
            });
        }
        if has_waiting {
            self.volume.sleep(sleep.max(MIN_SLEEP));
        }
        has_waiting
    }

    /// Stops throttling, because the volume is being unmounted.
    pub(crate) fn end_delays(&self) {
        self.is_unmounting.store(true, Ordering::Release);
    }

    /// Whether [`Self::end_delays`] was called. A forced unmount closes files that still have requests in flight. From then on, another
    /// host may use their inodes for other files. So a change that gets its inode lock later must check this under the lock, and fail.
    pub(in crate::file) fn has_ended(&self) -> bool {
        self.is_unmounting.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::OpenMode;
    use crate::file::qos::limit::Limit;
    use crate::file::qos::limiter::Limiter;
    use crate::metadata::xattr;
    use crate::op::{self, Cred};
    use crate::testkit::hosts::{Host, hosts};
    use crate::volume::Wait;
    use parking_lot::Mutex;

    const MS: u64 = 1_000_000;

    /// Requests by number. Each adds its number to the list when it starts.
    #[derive(Default)]
    struct Started(Arc<Mutex<Vec<u64>>>);

    impl Started {
        fn queue(&self, limiter: &Limiter, number: u64, is_page: bool) {
            let started = Arc::clone(&self.0);
            let job = Box::new(move || started.lock().push(number));
            limiter.state.lock().waiting.push_back(DelayedRequest { bytes: 4096, is_page, job });
        }

        fn take(&self, limiter: &Limiter, now: u64, serves_pages: bool) -> (Vec<u64>, Option<u64>) {
            let mut ready = Vec::new();
            let next = limiter.take_ready(now, |request| serves_pages && request.is_page, &mut ready);
            ready.into_iter().for_each(|job| job());
            (std::mem::take(&mut *self.0.lock()), next)
        }
    }

    #[test]
    fn requests_start_in_order_and_at_the_rate() {
        let (limiter, started) = (Limiter::default(), Started::default());
        limiter.set(Limit { iops: 100, mibs: 0 });
        while limiter.admit(0, 4096, false) {}
        (0..5).for_each(|n| started.queue(&limiter, n, n == 3));
        assert_eq!(started.take(&limiter, 0, false), (vec![], Some(10 * MS)));
        assert_eq!(started.take(&limiter, 10 * MS, false), (vec![0], Some(10 * MS)));
        assert!(!limiter.admit(20 * MS, 4096, false), "a new request does not overtake those that wait");
        assert_eq!(started.take(&limiter, 20 * MS, true), (vec![1, 3], Some(20 * MS)), "a page transfer that must not wait is charged");
        limiter.set(Limit::default());
        assert_eq!(started.take(&limiter, 20 * MS, false), (vec![2, 4], None), "without a limit, none waits");
    }

    fn open(host: &Host, ino: u64) -> Arc<OpenFile> {
        host.fs.open(ino, OpenMode::from_flags(libc::O_RDWR | libc::O_DIRECT), Wait::Yes).expect("open").expect("waited")
    }

    /// Another host has the disk open and uses it. It follows the new limit from its next request on.
    #[test]
    fn a_limit_reaches_the_hosts_that_have_the_disk_open() {
        let hosts = hosts(2, |_| None);
        let (a, b) = (&hosts[0], &hosts[1]);
        let root = a.fs.volume.sb().root_ino;
        let ino = a.fs.run(|tx| op::create(tx, root, b"disk", 0o644, 0, &Cred::default())).expect("create").ino;
        let (file, other) = (open(a, ino), open(b, ino));
        a.fs.pwrite(&file, 0, &[1; 8192], |_| ()).expect("write");
        for (value, limit) in [("iops=9", Limit { iops: 9, mibs: 0 }), ("mibs=7", Limit { iops: 0, mibs: 7 }), ("", Limit::default())] {
            a.fs.run(|tx| xattr::set(tx, ino, b"trusted.luna.limit", value.as_bytes(), 0)).expect("set");
            for (host, file) in [(b, &other), (a, &file)] {
                host.fs.pread(file, 0, 4096, |_| ()).expect("read");
                assert_eq!(file.inode.limiter.state.lock().limit, limit);
            }
        }
        a.fs.close(file);
        b.fs.close(other);
    }
}
