//! The LUN as one host uses it: lease, latency, lost connections, and crashes in the middle of a request.
//!
//! The lease rules are those of `luna_lun`: no request is sent without a lease, and a durable write completes only if the lease is
//! still valid afterwards (R10). A request suspends its stack. Up to [`SimDisk::at_once`] requests are in flight. A write reaches the
//! disk at any time between its submission and its completion. A flush covers the writes that had reached the disk when it was sent.
//! The k-th request from now can be the last one of the host ([`SimDisk::die_in`]): then this request and all others in flight never
//! complete.
//!
//! With one request at a time, most requests take no time. Seeds that were found in this mode depend on that.
//!
//! `medium` decides what a write does, and the world decides when.

use super::medium::{Medium, Payload, Shared};
use super::runtime::{Pause, SimRuntime, pause, wait};
use crate::check::HostId;
use fastrand::Rng;
use luna_dlm::Threads;
use luna_lun::{DataQueue, Disk, Durability, Geometry, LunError, ReadDone, Result, WriteDone};
use parking_lot::Mutex;
use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Maximum latency of a request of the kernel, in ms.
const KERNEL_LATENCY: u64 = 600;
/// Interval at which the kernel looks for a path to the LUN, in ms.
const KERNEL_RETRY: u64 = 50;

/// The connection of one process to the LUN.
pub(crate) struct SimDisk {
    medium: Shared,
    size_bytes: u64,
    clock: Arc<AtomicU64>,
    /// Number of the host, and of its process.
    from: (usize, u64),
    /// Identity that the target sees. `None` until the host has joined.
    pub(crate) who: Mutex<Option<HostId>>,
    /// End of the lease. Not used before the host has joined.
    pub(crate) lease_until: AtomicU64,
    /// The host has no path to the LUN until this time.
    pub(crate) unreachable_until: AtomicU64,
    /// Number of lost connections. The replies to all requests in flight are lost with a connection.
    pub(crate) disconnects: AtomicU64,
    /// The target has lost its write cache since this process began. It says so at the next flush, and no later one succeeds either
    /// (`lun/src/kernel/san.rs`).
    pub(crate) has_lost_writes: AtomicBool,
    /// The host has withdrawn: every request fails.
    pub(crate) closed: AtomicBool,
    /// Number of requests until the host crashes; `u64::MAX`: never.
    pub(crate) die_in: AtomicU64,
    /// The requests that count for `die_in`: all, or only writes of this kind. After a forced write, something is true for all hosts.
    pub(crate) die_at: Mutex<Option<Durability>>,
    /// Slow requests in percent, and their maximum latency in ms.
    pub(crate) slow: (u8, u64),
    /// Maximum number of requests in flight.
    pub(crate) at_once: u64,
    in_flight: AtomicU64,
    /// The LUN has sectors of 512 bytes. This needs overlapping requests.
    pub(crate) has_small_sectors: AtomicBool,
    /// The LUN answers this many further writes with a medium error.
    pub(crate) writes_to_fail: AtomicU64,
    /// A rule to disable.
    pub(crate) broken: Option<crate::Broken>,
    rng: Mutex<Rng>,
    /// Number of requests.
    pub(crate) count: AtomicU64,
    /// Requests that were sent while others were in flight.
    pub(crate) overlapping: AtomicU64,
    /// A flush has completed since the last check.
    pub(crate) flushed: AtomicBool,
}

impl SimDisk {
    pub(crate) fn new(medium: Shared, size_bytes: u64, clock: Arc<AtomicU64>, from: (usize, u64), seed: u64, slow: (u8, u64)) -> Self {
        Self {
            medium,
            size_bytes,
            clock,
            from,
            who: Mutex::new(None),
            lease_until: AtomicU64::new(0),
            unreachable_until: AtomicU64::new(0),
            disconnects: AtomicU64::new(0),
            has_lost_writes: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            die_in: AtomicU64::new(u64::MAX),
            die_at: Mutex::new(None),
            slow,
            at_once: 1,
            in_flight: AtomicU64::new(0),
            has_small_sectors: AtomicBool::new(false),
            writes_to_fail: AtomicU64::new(0),
            broken: None,
            rng: Mutex::new(Rng::with_seed(seed)),
            count: AtomicU64::new(0),
            overlapping: AtomicU64::new(0),
            flushed: AtomicBool::new(false),
        }
    }

    /// Whether several requests may be in flight.
    pub(crate) fn overlaps(&self) -> bool {
        self.at_once > 1
    }

    fn check_cache(&self) -> Result<()> {
        let is_lost = self.has_lost_writes.load(Ordering::Relaxed);
        if is_lost { Err(LunError::io("flush", 0, std::io::ErrorKind::Other)) } else { Ok(()) }
    }

    fn rejected() -> LunError {
        LunError::Gone("this host was evicted".into())
    }

    /// Waits until this host may send requests.
    fn wait_until_allowed(&self) -> Result<()> {
        loop {
            if self.closed.load(Ordering::Relaxed) {
                return Err(Self::rejected());
            }
            let now = self.clock.load(Ordering::Relaxed);
            let lease = self.who.lock().is_none() || self.lease_until.load(Ordering::Relaxed) > now;
            let open = lease || self.broken == Some(crate::Broken::WritesThroughAShutGate);
            if open && self.unreachable_until.load(Ordering::Relaxed) <= now {
                return Ok(());
            }
            pause(Pause::Lease);
        }
    }

    /// Counts a request. Returns whether the host crashes in it.
    fn is_last(&self, write: Option<Durability>) -> bool {
        self.count.fetch_add(1, Ordering::Relaxed);
        if self.die_at.lock().is_some_and(|kind| write != Some(kind)) {
            return false;
        }
        let left = self.die_in.load(Ordering::Relaxed);
        if left != u64::MAX {
            self.die_in.store(left.saturating_sub(1), Ordering::Relaxed);
        }
        left == 0
    }

    /// Latency of the next request, in ms. `None`: it completes before anything else happens.
    fn delay(&self) -> Option<u64> {
        let mut rng = self.rng.lock();
        if rng.u8(0..100) >= self.slow.0 {
            return self.overlaps().then_some(0);
        }
        Some(if rng.u8(0..20) == 0 { rng.u64(1..self.slow.1) } else { rng.u64(1..5) })
    }

    /// Sends a request and waits for its completion. `sent` runs at the submission and returns the number of the write, if it is one.
    /// `false`: the request takes no time and was not sent; the caller must apply it now.
    fn request(&self, write: Option<Durability>, sent: &dyn Fn(&mut Medium) -> Option<u64>) -> Result<bool> {
        loop {
            wait(&|| self.in_flight.load(Ordering::Relaxed) < self.at_once);
            self.wait_until_allowed()?;
            let last = self.is_last(write);
            let delay = if last { None } else { self.delay() };
            if delay.is_none() && !last {
                return Ok(false);
            }
            let flight = sent(&mut self.medium.lock());
            let Some(ms) = delay else {
                pause(Pause::Crash);
                return Err(Self::rejected());
            };
            let disconnects = self.disconnects.load(Ordering::Relaxed);
            let others = self.in_flight.fetch_add(1, Ordering::Relaxed);
            self.overlapping.fetch_add(u64::from(others > 0), Ordering::Relaxed);
            pause(Pause::Lun(ms, flight));
            self.in_flight.fetch_sub(1, Ordering::Relaxed);
            if self.disconnects.load(Ordering::Relaxed) == disconnects {
                return Ok(true);
            }
            // The reply was lost with the connection, so the request is sent again on the next one.
        }
    }

    /// For a disabled rule: a write completes only after its data has reached the disk, but its blocks were mapped earlier.
    pub(crate) fn wait_for_data(&self) {
        if self.broken == Some(crate::Broken::MapsBeforeTheData) {
            wait(&|| !self.medium.lock().has_data_of(self.from));
        }
    }

    fn write(&self, bytes: &[u8], offset: u64, durability: Durability) -> Result<()> {
        if self.writes_to_fail.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok() {
            return Err(LunError::io("write", offset, std::io::ErrorKind::Other));
        }
        let forced = durability == Durability::Fua && self.broken != Some(crate::Broken::AnswersBeforeDurable);
        let who = || *self.who.lock();
        let payload = if (offset | bytes.len() as u64).is_multiple_of(luna_format::BLOCK_U64) { Payload::Bytes } else { Payload::Sectors };
        let submit = |m: &mut Medium| Some(m.submit(who(), self.from, offset, payload(bytes.to_vec()), forced));
        let sent = self.request(Some(durability), &submit)?;
        let mut m = self.medium.lock();
        let landed = if sent { !m.rejects(who()) } else { m.write(who(), offset, bytes, forced) };
        drop(m);
        if !landed {
            Err(Self::rejected())
        } else if forced {
            self.wait_until_allowed()
        } else {
            Ok(())
        }
    }
}

/// Requests that the kernel sends for an attached disk. They need no lease, go on after a withdrawal, and may take very long.
impl SimDisk {
    /// Like [`Self::request`], but it always takes time.
    fn kernel_request(&self, write: Option<Durability>, sent: &mut dyn FnMut(&mut Medium) -> Option<u64>) -> Result<()> {
        loop {
            while self.unreachable_until.load(Ordering::Relaxed) > self.clock.load(Ordering::Relaxed) {
                pause(Pause::Sleep(KERNEL_RETRY));
            }
            let (flight, disconnects) = (sent(&mut self.medium.lock()), self.disconnects.load(Ordering::Relaxed));
            if self.is_last(write) {
                pause(Pause::Crash);
                return Err(Self::rejected());
            }
            let longest = match self.rng.lock().u8(0..100) {
                0 => KERNEL_LATENCY,
                1..8 if write.is_some() => KERNEL_LATENCY,
                1..12 => 60,
                _ => 2,
            };
            let ms = self.rng.lock().u64(0..longest);
            pause(Pause::Lun(ms, flight));
            if self.disconnects.load(Ordering::Relaxed) == disconnects {
                return if self.medium.lock().rejects(*self.who.lock()) { Err(Self::rejected()) } else { Ok(()) };
            }
        }
    }

    pub(crate) fn kernel_read(&self, offset: u64, len: usize) -> Result<Vec<u8>> {
        let (is_early, mut early) = (self.rng.lock().bool(), None);
        self.kernel_request(None, &mut |m| {
            early = is_early.then(|| m.read_sectors(offset, len));
            None
        })?;
        Ok(early.unwrap_or_else(|| self.medium.lock().read_sectors(offset, len)))
    }

    pub(crate) fn kernel_write(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        let who = *self.who.lock();
        self.kernel_request(Some(Durability::Plain), &mut |m| {
            Some(m.submit(who, self.from, offset, Payload::Sectors(bytes.to_vec()), false))
        })
    }

    pub(crate) fn kernel_flush(&self) -> Result<()> {
        let sent = self.medium.lock().written;
        self.kernel_request(None, &mut |_| None)?;
        self.check_cache()?;
        self.medium.lock().flush(sent);
        Ok(())
    }
}

impl Disk for SimDisk {
    fn geometry(&self) -> Geometry {
        let geometry = Geometry::able(self.size_bytes);
        if self.has_small_sectors.load(Ordering::Relaxed) { Geometry { block_bytes: 512, ..geometry } } else { geometry }
    }

    fn describe(&self) -> String {
        format!("simulated LUN at host {}", self.from.0)
    }

    /// With one request at a time, threads wait for it. Otherwise writes go through the queue, and several blocks are read at the same time.
    fn is_quick(&self, _: Durability) -> bool {
        !self.overlaps()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        // A read returns the content at its submission or at its completion.
        let early = self.overlaps() && self.rng.lock().bool();
        let buf = RefCell::new(buf);
        let read = |m: &mut Medium| m.read(&mut buf.borrow_mut(), offset);
        self.request(None, &|m| {
            if early {
                read(m);
            }
            None
        })?;
        let mut m = self.medium.lock();
        if m.rejects(*self.who.lock()) {
            return Err(Self::rejected());
        }
        if !early {
            read(&mut m);
        }
        Ok(())
    }

    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        self.write(buf, offset, durability)
    }

    fn flush(&self) -> Result<()> {
        self.wait_until_allowed()?;
        if self.medium.lock().rejects(*self.who.lock()) {
            return Err(Self::rejected());
        }
        // A flush covers the writes that completed before it was sent. Nothing may rely on it before it completes.
        let sent = self.medium.lock().written;
        let covers = || {
            if self.broken != Some(crate::Broken::AnswersBeforeDurable) {
                self.medium.lock().flush(sent);
            }
        };
        if self.overlaps() {
            self.request(None, &|_| None)?;
            self.check_cache()?;
            covers();
            self.flushed.store(true, Ordering::Relaxed);
        } else {
            self.check_cache()?;
            covers();
            self.request(None, &|_| None)?;
        }
        self.wait_until_allowed()
    }

    fn discard(&self, offset: u64, len: u64) -> Result<()> {
        self.write_zeroes(offset, len)
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        let who = || *self.who.lock();
        let submit = |m: &mut Medium| Some(m.submit(who(), self.from, offset, Payload::Zeroes(len), false));
        let done = if self.overlaps() {
            self.request(Some(Durability::Plain), &submit)?;
            !self.medium.lock().rejects(who())
        } else {
            self.request(None, &|_| None)?;
            self.wait_until_allowed()?;
            self.medium.lock().clear(who(), offset, len)
        };
        if done { Ok(()) } else { Err(Self::rejected()) }
    }
}

/// Queue of a host whose requests overlap. Each request has its own stack, so requests complete in any order.
pub(crate) struct Queue {
    pub(crate) disk: Arc<SimDisk>,
    pub(crate) runtime: Arc<SimRuntime>,
}

impl DataQueue for Queue {
    fn read(&self, offset: u64, len: u32, done: ReadDone) {
        let disk = Arc::clone(&self.disk);
        self.runtime.spawn(Box::new(move || {
            let mut buf = vec![0; len as usize];
            match disk.read_at(&mut buf, offset) {
                Ok(()) => done(Ok(&buf)),
                Err(e) => done(Err(e)),
            }
        }));
    }

    fn write(&self, offset: u64, data: &[u8], durability: Durability, done: WriteDone) {
        let (disk, data) = (Arc::clone(&self.disk), data.to_vec());
        self.runtime.spawn(Box::new(move || done(disk.write_at(&data, offset, durability))));
    }

    fn flush(&self, done: WriteDone) {
        let disk = Arc::clone(&self.disk);
        self.runtime.spawn(Box::new(move || done(disk.flush())));
    }

    fn poll_completions(&self, _more: &dyn Fn() -> bool) {}

    fn send_buffered(&self) {}
}
