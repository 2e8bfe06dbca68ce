//! Writes to a LUN that has no space left: a thin LUN whose pool is full, or a file on a full file system.
//!
//! Only writes to places that were never written need space. They wait until there is some, and everything else goes on:
//!
//! * A synchronous caller waits with its thread ([`PatientDisk`]).
//! * A write of the data queue waits without one ([`Line`]), because one guest can have hundreds of them. One thread tries them in turn. When
//!   there is space for one, all others are sent again.
//!
//! A write that waits has locks of its file. If a program or another host needs them, the file system calls its writes back
//! ([`DataQueue::give_back`](crate::DataQueue::give_back)), releases the locks, and sends them again later.
//!
//! A request for space in advance ([`Disk::allocate`]) does not wait. A flush does not wait: if it finds no space, data is lost that was accepted before. Nor does a discard, because it frees space.
//!
//! The volume may move to another LUN while a write waits, perhaps because this one is full. Then the write goes back to the
//! [`Span`](crate::span::Span), which asks its map again ([`take_back`]).
//!
//! **Invariants.**
//! * Nothing waits without a lease gate: the caller gets the error.
//! * A waiting write is not in flight. It is sent again only with a valid lease, and fails when this host is evicted.
//! * A forced write that has waited is sent as a plain one, and a flush follows. So it is known which of the two has failed.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use crate::{Disk, Durability, FenceOutcome, Geometry, LunError, Result, WriteDone, boottime_ms};

/// Delay between two tries.
const PAUSE: Duration = Duration::from_millis(250);
/// A LUN counts as full for so long after it has refused a write. Waiting writes are repeated more often.
const RECENT_MS: u64 = 2000;

/// When a LUN last had no space for a write.
#[derive(Default)]
pub struct Shortage(AtomicU64);

impl Shortage {
    /// A write was refused. Returns whether this is new.
    pub fn note(&self) -> bool {
        let is_new = !self.is_now();
        self.0.store(boottime_ms().max(1), Ordering::Relaxed);
        is_new
    }

    pub(crate) fn is_now(&self) -> bool {
        let last = self.0.load(Ordering::Relaxed);
        last != 0 && boottime_ms().saturating_sub(last) <= RECENT_MS
    }

    fn report(&self, lun: &dyn Disk) {
        if self.note() {
            tracing::error!(lun = lun.describe(), "the storage has no space left for this thin-provisioned LUN; writes wait for space");
        }
    }
}

/// Parts of a write: where each begins in the write, and its data.
pub type Parts = Vec<(usize, Vec<u8>)>;

/// The cause of the error of a write that waited for space and was called back. Has the data of a write of a data queue that is not stored.
#[derive(Debug, thiserror::Error)]
#[error("the write was called back while it waited for space")]
struct Recalled {
    parts: Parts,
    by: Caller,
}

/// Who sends a write again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Caller {
    /// The volume has moved: the [`Span`](crate::span::Span).
    Span,
    /// The file system needs the locks of the write.
    Owner,
}

fn recalled_by(error: LunError, is_meant: impl Fn(Caller) -> bool) -> std::result::Result<Recalled, LunError> {
    let LunError::Io { op, offset, source } = error else { return Err(error) };
    if !source.get_ref().and_then(|cause| cause.downcast_ref::<Recalled>()).is_some_and(|recalled| is_meant(recalled.by)) {
        return Err(LunError::Io { op, offset, source });
    }
    source.downcast::<Recalled>().map_err(|source| LunError::Io { op, offset, source })
}

/// If the volume has moved while a write waited, returns the parts that are not stored. The caller must send them again.
pub(crate) fn take_back(error: LunError) -> std::result::Result<Parts, LunError> {
    recalled_by(error, |by| by == Caller::Span).map(|recalled| recalled.parts)
}

/// If a write was given back ([`DataQueue::give_back`](crate::DataQueue::give_back)), returns the parts that are not stored. The caller must write
/// them again.
///
/// # Errors
/// Any other error.
pub fn given_back(error: LunError) -> std::result::Result<Parts, LunError> {
    recalled_by(error, |by| by == Caller::Owner).map(|recalled| recalled.parts)
}

pub(crate) fn is_recalled(error: &LunError) -> bool {
    matches!(error, LunError::Io { source, .. } if source.get_ref().is_some_and(|cause| cause.is::<Recalled>()))
}

/// The error of a write after one more of its parts has failed, which begins at byte `start` of the write.
pub(crate) fn join_errors(earlier: Option<LunError>, start: usize, error: LunError) -> LunError {
    let mut all = match earlier.map(|earlier| recalled_by(earlier, |_| true)) {
        Some(Err(earlier)) => return earlier,
        Some(Ok(all)) => all,
        None => Recalled { parts: Vec::new(), by: Caller::Owner },
    };
    match recalled_by(error, |_| true) {
        Ok(part) => {
            all.parts.extend(part.parts.into_iter().map(|(at, data)| (start + at, data)));
            // the span sends all of them again, and can be asked once more to give them back
            all.by = if part.by == Caller::Span { part.by } else { all.by };
            recalled(0, all)
        }
        Err(error) => error,
    }
}

/// For [`take_back`]: no part of the write counts as stored.
pub(crate) fn recalled_as_whole(data: &[u8]) -> LunError {
    recalled(0, Recalled { parts: vec![(0, data.to_vec())], by: Caller::Span })
}

fn recalled(offset: u64, what: Recalled) -> LunError {
    LunError::io("write", offset, std::io::Error::new(std::io::ErrorKind::StorageFull, what))
}

/// A disk whose writes wait for space.
pub(crate) struct PatientDisk {
    inner: Arc<dyn Disk>,
    waits: bool,
    shortage: Arc<Shortage>,
    recalls: AtomicU64,
}

impl PatientDisk {
    /// `inner` checks the lease before each request. `waits`: there is a lease.
    pub(crate) fn new(inner: Arc<dyn Disk>, waits: bool, shortage: Arc<Shortage>) -> Self {
        Self { inner, waits, shortage, recalls: AtomicU64::new(0) }
    }

    /// Returns the result of `first`. If the LUN has no space for it, that of `again`, as soon as there is some.
    fn store(&self, first: Result<()>, again: impl Fn() -> Result<()>) -> Result<()> {
        let mut result = first;
        let recalls = self.recalls.load(Ordering::SeqCst);
        while result.as_ref().is_err_and(LunError::is_no_space) {
            self.shortage.report(&*self.inner);
            if !self.waits {
                break;
            }
            std::thread::sleep(PAUSE);
            if self.recalls.load(Ordering::SeqCst) != recalls {
                return Err(recalled(0, Recalled { parts: Vec::new(), by: Caller::Span }));
            }
            result = again();
        }
        result
    }

    /// Returns the result of a request that does not wait.
    fn note(&self, result: Result<()>) -> Result<()> {
        result.inspect_err(|error| {
            if error.is_no_space() {
                self.shortage.report(&*self.inner);
            }
        })
    }

    /// Makes the last plain write durable, if it must be.
    fn force(&self, durability: Durability) -> Result<()> {
        if durability == Durability::Fua { self.inner.flush() } else { Ok(()) }
    }
}

impl Disk for PatientDisk {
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
        self.inner.is_drained()
    }

    fn max_outage(&self) -> Option<std::time::Duration> {
        self.inner.max_outage()
    }

    fn cache_losses(&self) -> u64 {
        self.inner.cache_losses()
    }

    fn ends_failed_requests(&self) -> bool {
        self.inner.ends_failed_requests()
    }

    fn fence_others(&self) -> FenceOutcome {
        self.inner.fence_others()
    }

    fn is_quick(&self, durability: Durability) -> bool {
        self.inner.is_quick(durability) && !self.shortage.is_now()
    }

    fn is_full(&self) -> bool {
        self.shortage.is_now()
    }

    fn recall(&self) {
        self.recalls.fetch_add(1, Ordering::SeqCst);
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        self.inner.read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        let again = || self.inner.write_at(buf, offset, Durability::Plain).and_then(|()| self.force(durability));
        self.store(self.inner.write_at(buf, offset, durability), again)
    }

    fn write_at_once(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        let plain = || self.inner.write_at(buf, offset, Durability::Plain);
        self.note(match self.inner.write_at(buf, offset, durability) {
            Err(error) if error.is_no_space() && durability == Durability::Fua => plain().and_then(|()| self.force(durability)),
            result => result,
        })
    }

    fn write_vectored_at(&self, bufs: &[&[u8]], offset: u64, durability: Durability) -> Result<()> {
        let again = || self.inner.write_vectored_at(bufs, offset, Durability::Plain).and_then(|()| self.force(durability));
        self.store(self.inner.write_vectored_at(bufs, offset, durability), again)
    }

    fn write_and_flush(&self, bufs: &[&[u8]], offset: u64) -> Result<()> {
        let request = || self.inner.write_and_flush(bufs, offset);
        self.store(request(), request)
    }

    fn flush(&self) -> Result<()> {
        self.inner.flush()
    }

    fn discard(&self, offset: u64, len: u64) -> Result<()> {
        self.inner.discard(offset, len)
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        let request = || self.inner.write_zeroes(offset, len);
        self.store(request(), request)
    }

    /// Does not wait. Who asks for space in advance has nothing to lose yet, and may keep locks that others need, for example that of a
    /// directory.
    fn allocate(&self, offset: u64, len: u64) -> Result<()> {
        self.note(self.inner.allocate(offset, len))
    }
}

/// A write of a data queue for which the LUN had no space, or that it refused while it was write-protected.
pub(crate) struct Refused {
    pub(crate) offset: u64,
    pub(crate) data: Vec<u8>,
    pub(crate) durability: Durability,
    pub(crate) done: WriteDone,
}

/// A data queue that can send refused writes again.
pub(crate) trait Resend: Send + Sync {
    /// Sends the writes, and whatever their completions have submitted.
    fn resend(self: Arc<Self>, writes: VecDeque<Refused>);
}

#[derive(Default)]
struct State {
    /// The next one to try comes first.
    writes: VecDeque<Refused>,
    has_thread: bool,
}

/// The writes of a data queue that wait for space. There is a thread only while there are some.
pub(crate) struct Line {
    /// Checks the lease, and does not wait for space.
    disk: Arc<dyn Disk>,
    queue: Weak<dyn Resend>,
    shortage: Arc<Shortage>,
    state: Mutex<State>,
}

impl Line {
    pub(crate) fn new(disk: Arc<dyn Disk>, queue: Weak<dyn Resend>, shortage: Arc<Shortage>) -> Arc<Self> {
        Arc::new(Self { disk, queue, shortage, state: Mutex::default() })
    }

    /// Takes over a write. It completes when there is space for it.
    pub(crate) fn wait(self: &Arc<Self>, write: Refused) {
        self.shortage.report(&*self.disk);
        self.retry(write);
    }

    /// Takes over a write that was refused for any reason. If the LUN is write-protected, the lease gate repeats it.
    pub(crate) fn retry(self: &Arc<Self>, write: Refused) {
        let mut state = self.state.lock();
        state.writes.push_back(write);
        if state.has_thread {
            return;
        }
        let me = Arc::clone(self);
        let started = std::thread::Builder::new().name("luna-space".into()).spawn(move || me.run());
        state.has_thread = started.is_ok();
        if started.is_err() {
            let writes = std::mem::take(&mut state.writes);
            drop(state);
            fail(writes);
        }
    }

    /// Gives all writes back. One that is being tried comes back to the line, so this may have to be repeated.
    pub(crate) fn recall(&self) {
        self.end_all(Caller::Span);
    }

    /// Like [`Self::recall`], for the owners of the writes.
    pub(crate) fn give_back(&self) {
        self.end_all(Caller::Owner);
    }

    fn end_all(&self, by: Caller) {
        let writes = std::mem::take(&mut self.state.lock().writes);
        for write in writes {
            (write.done)(Err(recalled(write.offset, Recalled { parts: vec![(0, write.data)], by })));
        }
    }

    fn run(&self) {
        loop {
            std::thread::sleep(PAUSE);
            // they wait behind these writes, and may need no space
            crate::backlog::start_all();
            let Some(write) = self.next() else { return };
            let Some(queue) = self.queue.upgrade() else {
                fail([write].into());
                fail(std::mem::take(&mut self.state.lock().writes));
                continue;
            };
            match self.store(&write) {
                Err(error) if error.is_no_space() => {
                    self.shortage.report(&*self.disk);
                    // Another one comes next: it may need less space, or none if its neighbour has got some. This one may never get any.
                    self.state.lock().writes.push_back(write);
                }
                result => {
                    (write.done)(result);
                    let others = std::mem::take(&mut self.state.lock().writes);
                    queue.resend(others);
                }
            }
        }
    }

    /// The next write to try. `None`: the thread ends.
    fn next(&self) -> Option<Refused> {
        let mut state = self.state.lock();
        let next = state.writes.pop_front();
        state.has_thread = next.is_some();
        next
    }

    fn store(&self, write: &Refused) -> Result<()> {
        self.disk.write_at(&write.data, write.offset, Durability::Plain)?;
        if write.durability == Durability::Fua { self.disk.flush() } else { Ok(()) }
    }
}

fn fail(writes: VecDeque<Refused>) {
    for write in writes {
        let source = std::io::Error::from_raw_os_error(libc::ENOSPC);
        (write.done)(Err(LunError::io("write", write.offset, source)));
    }
}

#[cfg(test)]
pub(crate) mod tests;
