//! The lease gate: requests reach the LUN only while this host has a valid lease.
//!
//! The membership core publishes the time at which the lease ends. Each request checks the clock against it. After that time the host
//! is *paused*: requests wait, and none is lost. A later end of the lease lets them continue. [`LeaseGate::close_forever`] closes the gate
//! permanently; then all requests fail. A [`Disk`] call waits with its thread; a [`DataQueue`] keeps the request instead.
//!
//! A flush or a forced write is checked twice: it completes only if the lease is still valid afterwards (R10 in `docs/internals/recovery.md`).
//! Otherwise another host may have replayed this host's journal without that write.
//!
//! Invariant: no request is submitted at or after the published time, except by a thread that is between the check and the system call
//! (at most P, see "Lease arithmetic" in `docs/internals/recovery.md`). The clock is CLOCK_BOOTTIME, because it runs while the machine is suspended.
//! Heartbeats bypass the gate: a paused host needs them to renew its lease.

mod heartbeats;
mod queue;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::chunks::{DISCARD_CHUNK, for_each_chunk};
use crate::latency::{Latency, LunTimes};
use crate::{Disk, Durability, Geometry, LunError, Result};
use heartbeats::Heartbeats;
use luna_sys::lane;

/// The delay before a write is repeated that the LUN has refused.
const REFUSAL_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Milliseconds of CLOCK_BOOTTIME.
pub fn boottime_ms() -> u64 {
    let t = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    (t.tv_sec as u64) * 1000 + (t.tv_nsec as u64) / 1_000_000
}

/// Runs when the gate opens, or is closed permanently.
type Callback = Box<dyn FnOnce(Result<()>) + Send>;

#[derive(Default)]
struct Waiting {
    why: Option<String>,
    callbacks: Vec<Callback>,
}

/// Open while the lease of this host is valid.
#[derive(Default)]
pub struct LeaseGate {
    until_ms: AtomicU64,
    is_closed_forever: AtomicBool,
    /// Requests that found it closed.
    stops: AtomicU64,
    waiting: Mutex<Waiting>,
    changed: Condvar,
    times: Arc<LunTimes>,
    heartbeats: Mutex<Heartbeats>,
}

impl LeaseGate {
    /// A gate that stays closed until [`LeaseGate::open_until`].
    pub fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Whether a request may be submitted now.
    pub fn is_open(&self) -> bool {
        boottime_ms() < self.until_ms.load(Ordering::Acquire)
    }

    /// Publishes the end of the lease, as [`boottime_ms`]; 0 closes the gate. Ignored after [`LeaseGate::close_forever`].
    pub fn open_until(&self, until_ms: u64) {
        let changed = self.until_ms.swap(until_ms, Ordering::AcqRel) != until_ms;
        if self.is_closed_forever() {
            // `close_forever` may have run at the same time, and it must win
            self.until_ms.store(0, Ordering::Release);
        } else if changed && self.is_open() {
            self.wake(&Ok(()));
        }
    }

    /// Whether the gate is closed permanently.
    pub fn is_closed_forever(&self) -> bool {
        self.is_closed_forever.load(Ordering::Acquire)
    }

    /// Closes the gate permanently. All waiting and all later requests fail with the text `why`.
    pub fn close_forever(&self, why: &str) {
        self.waiting.lock().why.get_or_insert_with(|| why.to_owned());
        self.is_closed_forever.store(true, Ordering::Release);
        self.until_ms.store(0, Ordering::Release);
        self.wake(&Err(self.error()));
    }

    /// A heartbeat write of this host has ended. While those fail, the writes that the LUN refuses are repeated.
    pub fn note_heartbeat(&self, is_written: bool) {
        self.heartbeats.lock().note(is_written);
    }

    /// Whether the last heartbeat write has failed, although an earlier one succeeded.
    pub fn are_heartbeats_failing(&self) -> bool {
        self.heartbeats.lock().are_failing()
    }

    /// How long the requests took that have passed this gate.
    pub fn times(&self) -> &LunTimes {
        &self.times
    }

    /// Number of requests that found the gate closed.
    pub fn stops(&self) -> u64 {
        self.stops.load(Ordering::Relaxed)
    }

    fn error(&self) -> LunError {
        let why = self.waiting.lock().why.clone();
        LunError::Gone(why.unwrap_or_else(|| "this host was evicted from the volume".into()))
    }

    fn wake(&self, result: &Result<()>) {
        let callbacks = {
            let mut w = self.waiting.lock();
            self.changed.notify_all();
            std::mem::take(&mut w.callbacks)
        };
        for run in callbacks {
            run(match result {
                Ok(()) => Ok(()),
                Err(e) => Err(e.duplicate()),
            });
        }
    }

    /// Waits until the gate is open.
    ///
    /// # Errors
    /// The gate is closed permanently.
    pub fn wait_until_open(&self) -> Result<()> {
        if self.is_open() {
            return Ok(());
        }
        self.stops.fetch_add(1, Ordering::Relaxed);
        let mut w = self.waiting.lock();
        loop {
            if self.is_open() {
                return Ok(());
            }
            if self.is_closed_forever() {
                drop(w);
                return Err(self.error());
            }
            lane::waits_for_disk();
            self.changed.wait(&mut w);
        }
    }

    /// Runs `run` when the gate is open: now, or later on the thread that opens or closes the gate.
    fn when_open(&self, run: Callback) {
        if self.is_open() {
            return run(Ok(()));
        }
        self.stops.fetch_add(1, Ordering::Relaxed);
        let mut w = self.waiting.lock();
        // check again under the lock: `open_until` may have run since the first check, and has not seen this callback
        if self.is_open() {
            drop(w);
            run(Ok(()));
        } else if self.is_closed_forever() {
            drop(w);
            run(Err(self.error()));
        } else {
            w.callbacks.push(run);
        }
    }

    /// `inner` behind this gate, for callers that must not wait: requests fail at once while the gate is closed.
    pub fn guard_at_once(self: &Arc<Self>, inner: Arc<dyn Disk>) -> Arc<dyn Disk> {
        Arc::new(GuardedDisk { gate: Arc::clone(self), inner, waits: false, in_flight: AtomicU64::new(0) })
    }

    /// `inner` behind this gate: requests wait while the gate is closed.
    pub fn guard(self: &Arc<Self>, inner: Arc<dyn Disk>) -> Arc<dyn Disk> {
        Arc::new(GuardedDisk { gate: Arc::clone(self), inner, waits: true, in_flight: AtomicU64::new(0) })
    }

    /// The error for a new request if the gate is closed permanently. A request that finds the gate closed for now may wait.
    fn permanent_error(&self) -> Option<LunError> {
        if self.is_open() {
            return None;
        }
        self.stops.fetch_add(1, Ordering::Relaxed);
        self.is_closed_forever().then(|| self.error())
    }
}

impl std::fmt::Debug for LeaseGate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LeaseGate").field("is_open", &self.is_open()).field("stops", &self.stops()).finish_non_exhaustive()
    }
}

struct GuardedDisk {
    gate: Arc<LeaseGate>,
    inner: Arc<dyn Disk>,
    waits: bool,
    /// Requests that may have passed the gate and have not completed.
    in_flight: AtomicU64,
}

/// Counts a request while it may be in flight.
pub(crate) struct InFlight<'a>(&'a AtomicU64);

impl<'a> InFlight<'a> {
    pub(crate) fn with(count: &'a AtomicU64) -> Self {
        count.fetch_add(1, Ordering::AcqRel);
        Self(count)
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl GuardedDisk {
    /// Call this before the gate check. Then a closed gate and a count of 0 prove that nothing is in flight.
    fn count_request(&self) -> InFlight<'_> {
        InFlight::with(&self.in_flight)
    }

    fn writes(&self, durability: Durability) -> &Latency {
        self.gate.times.writes(durability)
    }

    fn check_gate(&self) -> Result<()> {
        if self.waits || self.gate.is_open() {
            return self.gate.wait_until_open();
        }
        Err(LunError::Gone("the lease or the slot claim of this host has expired".into()))
    }

    /// Sends a write through the gate, and repeats it for as long as the LUN may be write-protected.
    fn send_write(&self, request: impl Fn() -> Result<()>) -> Result<()> {
        let mut first_refusal = None;
        loop {
            self.check_gate()?;
            let Err(error) = request() else { return Ok(()) };
            let heartbeats = *self.gate.heartbeats.lock();
            let is_excused = heartbeats.excuse_refusal(*first_refusal.get_or_insert(heartbeats));
            if !self.waits || !is_excused || !error.may_be_write_protected(&*self.inner) {
                return Err(error);
            }
            lane::waits_for_disk();
            std::thread::sleep(REFUSAL_RETRY_DELAY);
        }
    }

    /// Discards or zeroes a range. A disk needs several system calls for a long one, and each of them needs the lease.
    fn clear(&self, offset: u64, len: u64, request: impl Fn(u64, u64) -> Result<()>) -> Result<()> {
        let _counted = self.count_request();
        for_each_chunk(offset, len, DISCARD_CHUNK, |at, count| self.send_write(|| request(at, count)))
    }
}

impl Disk for GuardedDisk {
    fn geometry(&self) -> Geometry {
        self.inner.geometry()
    }

    fn refresh_size(&self, rescan: bool, needed: u64) -> Result<u64> {
        self.inner.refresh_size(rescan, needed)
    }

    fn describe(&self) -> String {
        self.inner.describe()
    }

    fn permanent_error(&self) -> Option<LunError> {
        self.inner.permanent_error()
    }

    fn is_drained(&self) -> bool {
        self.in_flight.load(Ordering::Acquire) == 0 && self.inner.is_drained()
    }

    fn max_outage(&self) -> Option<Duration> {
        self.inner.max_outage()
    }

    fn cache_losses(&self) -> u64 {
        self.inner.cache_losses()
    }

    fn ends_failed_requests(&self) -> bool {
        self.inner.ends_failed_requests()
    }

    fn fence_others(&self) -> crate::FenceOutcome {
        self.inner.fence_others()
    }

    fn is_quick(&self, durability: Durability) -> bool {
        self.gate.is_open() && self.inner.is_quick(durability)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        let _counted = self.count_request();
        self.check_gate()?;
        self.gate.times.read.time(|| self.inner.read_at(buf, offset))
    }

    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        let _counted = self.count_request();
        self.send_write(|| self.writes(durability).time(|| self.inner.write_at(buf, offset, durability)))?;
        if durability == Durability::Fua { self.check_gate() } else { Ok(()) }
    }

    fn write_vectored_at(&self, bufs: &[&[u8]], offset: u64, durability: Durability) -> Result<()> {
        let _counted = self.count_request();
        self.send_write(|| self.writes(durability).time(|| self.inner.write_vectored_at(bufs, offset, durability)))?;
        if durability == Durability::Fua { self.check_gate() } else { Ok(()) }
    }

    fn write_and_flush(&self, bufs: &[&[u8]], offset: u64) -> Result<()> {
        let _counted = self.count_request();
        self.send_write(|| self.gate.times.flush.time(|| self.inner.write_and_flush(bufs, offset)))?;
        self.check_gate()
    }

    fn flush(&self) -> Result<()> {
        let _counted = self.count_request();
        self.check_gate()?;
        self.gate.times.flush.time(|| self.inner.flush())?;
        self.check_gate()
    }

    fn discard(&self, offset: u64, len: u64) -> Result<()> {
        self.clear(offset, len, |at, count| self.inner.discard(at, count))
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        self.clear(offset, len, |at, count| self.inner.write_zeroes(at, count))
    }

    fn allocate(&self, offset: u64, len: u64) -> Result<()> {
        self.clear(offset, len, |at, count| self.inner.allocate(at, count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faulty::{FaultyDisk, Operation, Verdict};
    use crate::memory::MemoryDisk;
    use std::time::Duration;

    fn open() -> u64 {
        boottime_ms() + 60_000
    }

    #[test]
    fn requests_wait_while_the_gate_is_closed() {
        let gate = LeaseGate::new();
        let disk = gate.guard(Arc::new(MemoryDisk::new(1 << 20)));
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| disk.write_at(&[1; 4096], 0, Durability::Plain));
            std::thread::sleep(Duration::from_millis(30));
            assert!(!writer.is_finished(), "no request is submitted without a lease");
            gate.open_until(open());
            assert!(writer.join().expect("no panic").is_ok());
        });
        let mut got = [0; 4096];
        disk.read_at(&mut got, 0).expect("open");
        assert_eq!((got[0], gate.stops()), (1, 1));
    }

    #[test]
    fn a_permanently_closed_gate_returns_its_reason() {
        let gate = LeaseGate::new();
        let disk = gate.guard(Arc::new(MemoryDisk::new(1 << 20)));
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| disk.flush());
            std::thread::sleep(Duration::from_millis(20));
            gate.close_forever("evicted: no beat");
            assert_eq!(writer.join().expect("no panic").expect_err("shut").to_string(), "evicted: no beat");
        });
        gate.open_until(open());
        assert!(!gate.is_open() && disk.read_at(&mut [0; 4096], 0).is_err());
    }

    #[test]
    fn who_does_not_wait_fails_at_once() {
        let gate = LeaseGate::new();
        let disk = gate.guard_at_once(Arc::new(MemoryDisk::new(1 << 20)));
        assert!(disk.write_at(&[1; 4096], 0, Durability::Plain).is_err() && disk.flush().is_err());
        gate.open_until(open());
        assert!(disk.write_at(&[1; 4096], 0, Durability::Fua).is_ok());
    }

    #[test]
    fn a_write_with_a_flush_completes_only_with_a_valid_lease() {
        let gate = LeaseGate::new();
        gate.open_until(open());
        let theirs = Arc::clone(&gate);
        let expire = move |_, operation| {
            if operation == Operation::Flush {
                theirs.open_until(0);
            }
            Verdict::Pass
        };
        let disk = gate.guard_at_once(Arc::new(FaultyDisk::new(Arc::new(MemoryDisk::new(1 << 20)), Box::new(expire))));
        assert!(disk.write_and_flush(&[&[1; 4096]], 0).is_err(), "the lease expired while the flush was in flight");
    }

    #[test]
    fn each_piece_of_a_long_range_needs_the_lease() {
        for request in [Disk::discard, Disk::write_zeroes, Disk::allocate] {
            let gate = LeaseGate::new();
            gate.open_until(open());
            let theirs = Arc::clone(&gate);
            let expire = move |number, operation| {
                assert_eq!((number, operation), (0, Operation::Clear { offset: 0, len: DISCARD_CHUNK }));
                theirs.open_until(0);
                Verdict::Pass
            };
            let disk = gate.guard_at_once(Arc::new(FaultyDisk::new(Arc::new(MemoryDisk::new(1 << 30)), Box::new(expire))));
            assert!(request(&*disk, 0, 1 << 30).is_err(), "the lease expired during the first piece");
        }
    }

    #[test]
    fn the_gate_closes_when_the_lease_expires() {
        let gate = LeaseGate::new();
        gate.open_until(boottime_ms() + 20);
        assert!(gate.is_open());
        std::thread::sleep(Duration::from_millis(30));
        assert!(!gate.is_open());
    }
}
