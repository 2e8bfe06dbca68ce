//! Retries I/O on a SAN block device. The LUN may be unreachable for a while, and this host may be fenced.
//!
//! The kernel fails an I/O once it has given up on it: after too long without a path, a rejected command or a bad block. Most of these errors
//! must not take the volume down. If the whole LUN is unreachable, I/O waits. If one block is bad, the caller gets the error. A reservation
//! conflict means that this host was fenced, or that a path is not registered.
//!
//! | errno | meaning | action |
//! |---|---|---|
//! | `EBADE` | reservation conflict | `Reservation::examine` finds the reason |
//! | `ENODATA`, `EILSEQ`, `EREMOTEIO` | bad block or rejected command | return the error; the lease gate repeats a write if the LUN is write-protected |
//! | `ENOSPC` | the array has no space for this thin LUN | return the error: the callers wait ([`crate::space`]) |
//! | any other | failed path, timeout, unspecified I/O error | wait while the LUN is unreachable; else retry, then return the error |
//! | any of the last three, from a flush | the target could not store its write cache | return the error, unless the LUN is unreachable |
//! | any, after the kernel has removed the device | `ctrl_loss_tmo` or `dev_loss_tmo` has expired; the LUN can return only as a new device | a permanent error |
//!
//! **A flush that the target has rejected is never retried.** The target may have dropped the data that it could not store, and may report that
//! only once, so the next flush would confirm lost data. From then on, nothing can be made durable until the LUN is reopened. This applies to
//! all handles in this process, because any of them may be the one that receives the error. It also applies to a flush that succeeds while
//! another one's failure is being examined, because the target may have reported the loss to that other flush.
//!
//! Invariants:
//! - An I/O that has waited, here or for a registration, is sent only with a valid lease ([`crate::LeaseGate`]). Without a gate nothing waits,
//!   and the caller gets the error.
//! - A failed I/O is no longer in flight: the kernel has aborted it, or its session has ended.
//! - Retries have no timeout of their own.

use super::device::Presence;
use super::failed_flushes::FailedFlushes;
use crate::reserve::{self, FenceCheck, Reservation};
use crate::{BLOCK_BYTES, Disk, Durability, Geometry, LeaseGate, LunError, OpenOptions, Result};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The delay between two attempts.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How often to retry an I/O that fails although block 0 of the LUN is readable.
const MAX_RETRIES: u32 = 5;

/// A block device whose I/O is retried.
pub(crate) struct SanDisk {
    inner: Arc<dyn Disk>,
    gate: Option<Arc<LeaseGate>>,
    reservation: Option<Arc<Reservation>>,
    /// Whether a write may be sent again here after a reservation conflict. If not, the caller first checks whether the write is still valid.
    may_resend: bool,
    is_unreachable: AtomicBool,
    presence: Option<Presence>,
    /// A request has failed, and the kernel had removed the device.
    is_removed: AtomicBool,
    failed_flushes: FailedFlushes,
}

/// The result of one attempt at an I/O.
struct Attempt {
    /// The generation of the registration under which a write was sent, or 0 if no registration was involved.
    generation: u64,
    result: Result<()>,
}

#[derive(Debug, PartialEq, Eq)]
enum Cause {
    Reservation,
    /// A bad block, a rejected command, or no space. Other I/O still succeeds.
    SingleIo,
    /// A flush failed. If the LUN can be reached, the target has refused it.
    Flush,
    Unknown,
}

impl Cause {
    /// Returns `None` if the error did not come from the device.
    fn of(error: &LunError) -> Option<Self> {
        let LunError::Io { op, source, .. } = error else { return None };
        Some(match source.raw_os_error()? {
            libc::EBADE => Self::Reservation,
            // The target did not reply, so it has not rejected anything.
            libc::ENOLINK | libc::ETIMEDOUT => Self::Unknown,
            libc::EINVAL | libc::EPERM | libc::EACCES | libc::EBADF => return None,
            _ if *op == "flush" => Self::Flush,
            libc::ENODATA | libc::EILSEQ | libc::EREMOTEIO | libc::ENOSPC => Self::SingleIo,
            _ => Self::Unknown,
        })
    }
}

fn is_flush(error: &LunError) -> bool {
    matches!(error, LunError::Io { op: "flush", .. })
}

impl SanDisk {
    pub(crate) fn new(inner: Arc<dyn Disk>, options: &OpenOptions) -> Self {
        Self {
            inner,
            gate: options.gate.clone(),
            reservation: options.reservation.clone(),
            may_resend: options.resend_ok.is_none(),
            is_unreachable: AtomicBool::new(false),
            presence: None,
            is_removed: AtomicBool::new(false),
            failed_flushes: FailedFlushes::default(),
        }
    }

    /// Makes waiting I/O fail when the kernel removes the device.
    pub(crate) fn watched(self, presence: Option<Presence>) -> Self {
        Self { presence, ..self }
    }

    /// Checks, after a failed I/O, whether the kernel has removed the device.
    fn check_not_removed(&self) -> Result<()> {
        if self.presence.as_ref().is_some_and(Presence::is_removed) {
            self.is_removed.store(true, Ordering::Relaxed);
        }
        self.removal().map_or(Ok(()), Err)
    }

    fn removal(&self) -> Option<LunError> {
        let why = "and a mount cannot switch to the device that replaces it. Reconnect the LUN; its device may get a different name";
        let error = || LunError::Gone(format!("the kernel has removed the disk {}, {why}", self.inner.describe()));
        self.is_removed.load(Ordering::Relaxed).then(error)
    }

    /// Shares the record of failed flushes with the other handles of `device`.
    pub(crate) fn shared(self, device: &Path) -> Self {
        Self { failed_flushes: FailedFlushes::of(device), ..self }
    }

    fn read(&self, mut request: impl FnMut() -> Result<()>) -> Result<()> {
        self.retry(|| Attempt { generation: 0, result: request() })
    }

    fn write(&self, mut request: impl FnMut() -> Result<()>) -> Result<()> {
        let Some(reservation) = &self.reservation else { return self.retry(|| Attempt { generation: 0, result: request() }) };
        self.retry(|| {
            loop {
                // The lease may have expired while this host was registering.
                let (generation, result) = reservation.write(|| if self.has_lease() { request().map(Some) } else { Ok(None) });
                match result {
                    Ok(None) => {}
                    other => return Attempt { generation, result: other.map(drop) },
                }
                if let Some(Err(error)) = self.gate.as_ref().map(|gate| gate.wait_until_open()) {
                    return Attempt { generation, result: Err(error) };
                }
            }
        })
    }

    fn has_lease(&self) -> bool {
        self.gate.as_ref().is_none_or(|gate| gate.is_open())
    }

    /// Retries an I/O until it succeeds, or fails with an error that the caller must handle.
    fn retry(&self, mut request: impl FnMut() -> Attempt) -> Result<()> {
        let mut tries = 0;
        loop {
            let Attempt { generation, result } = request();
            let Err(error) = result else {
                self.log_change(None);
                return Ok(());
            };
            // Check this first: a removed device may have size 0, and then returns the same errors as a full LUN.
            self.check_not_removed()?;
            let Some(cause) = Cause::of(&error) else { return Err(error) };
            match cause {
                Cause::Reservation => match self.reservation.as_ref().map(|r| r.examine(generation)) {
                    Some(FenceCheck::NotFenced) if self.may_resend => {
                        // The write may take the same path again, and each examination stops all writes of this host.
                        if self.reservation.as_ref().is_some_and(|reservation| !reservation.paths_refusing_key().is_empty()) {
                            std::thread::sleep(RETRY_DELAY);
                        }
                        continue;
                    }
                    Some(FenceCheck::NotFenced) => return Err(error),
                    Some(FenceCheck::Fenced(why)) => return Err(LunError::Gone(why)),
                    Some(FenceCheck::Unknown) => {}
                    None => return Err(LunError::Refused(reserve::reserved_without_key(&self.inner.describe()))),
                },
                Cause::SingleIo => return Err(error),
                Cause::Flush if self.has_refused(&error) => return Err(error),
                Cause::Flush => {
                    self.wait_until_reachable(error)?;
                    continue;
                }
                // The LUN may have come back since the failure, so one readable block does not prove that this request is at fault.
                Cause::Unknown if !self.is_reachable() && !self.is_first_block_bad(&error) => tries = 0,
                Cause::Unknown => {
                    tries += 1;
                    if tries > MAX_RETRIES {
                        if is_flush(&error) {
                            self.note_refused(&error);
                        }
                        return Err(error);
                    }
                }
            }
            let Some(gate) = &self.gate else { return Err(error) };
            self.log_change(Some(&error));
            std::thread::sleep(RETRY_DELAY);
            gate.wait_until_open()?;
        }
    }

    /// Waits until the LUN is reachable again. A flush that fails after that was rejected by the target, and was not a victim of the outage.
    fn wait_until_reachable(&self, error: LunError) -> Result<()> {
        let Some(gate) = &self.gate else { return Err(error) };
        self.log_change(Some(&error));
        loop {
            std::thread::sleep(RETRY_DELAY);
            self.check_not_removed()?;
            gate.wait_until_open()?;
            if self.is_reachable() {
                return Ok(());
            }
        }
    }

    /// Whether the target has answered a flush with this error. A device without paths returns EIO, or ENODEV while it is being removed.
    fn has_refused(&self, error: &LunError) -> bool {
        let _question = self.failed_flushes.shared.open_questions.read();
        let is_answer = matches!(error.errno(), libc::ENODATA | libc::EILSEQ | libc::EREMOTEIO | libc::ENOSPC) || self.is_reachable();
        if is_answer {
            self.note_refused(error);
        }
        is_answer
    }

    fn note_refused(&self, error: &LunError) {
        self.failed_flushes.record();
        tracing::error!(lun = self.inner.describe(), %error, "the LUN could not store its write cache; completed writes may be lost");
    }

    /// Sends an I/O that includes a flush. It fails if any flush was rejected since the LUN was opened. The cluster area, which needs no lease, is
    /// exempt: each of its blocks is written together with its own flush.
    fn store(&self, request: impl FnMut() -> Result<()>) -> Result<()> {
        self.write(request)?;
        if self.gate.is_none() {
            return Ok(());
        }
        // Wait until the failures of earlier flushes have been examined.
        drop(self.failed_flushes.shared.open_questions.write());
        if !self.failed_flushes.any_since_open() {
            return Ok(());
        }
        Err(LunError::Gone(format!("{}: the LUN could not store all completed writes; mount again", self.inner.describe())))
    }

    /// Whether block 0 can be read.
    fn is_reachable(&self) -> bool {
        self.inner.read_at(&mut [0; BLOCK_BYTES as usize], 0).is_ok()
    }

    /// Whether a read of block 0 has failed although another block is readable. It would wait forever for [`Self::is_reachable`].
    fn is_first_block_bad(&self, error: &LunError) -> bool {
        matches!(error, LunError::Io { op: "read", offset: 0, .. })
            && self.inner.read_at(&mut [0; BLOCK_BYTES as usize], 32 * BLOCK_BYTES).is_ok()
    }

    /// Logs once when requests start to wait (`error` is the reason), and once when they continue.
    fn log_change(&self, error: Option<&LunError>) {
        if self.is_unreachable.load(Ordering::Relaxed) == error.is_some()
            || self.is_unreachable.swap(error.is_some(), Ordering::Relaxed) == error.is_some()
        {
            return;
        }
        let lun = self.inner.describe();
        match error {
            Some(e) if Cause::of(e) == Some(Cause::Reservation) => {
                tracing::warn!(lun, "reservation conflict: writes wait until this host knows whether it was fenced");
            }
            Some(e) => tracing::warn!(lun, error = %e, "the LUN is unreachable; I/O is waiting for it"),
            None => tracing::info!(lun, "the LUN is reachable again; I/O resumes"),
        }
    }
}

impl Disk for SanDisk {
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
        self.removal().or_else(|| self.reservation.as_ref()?.end_reason().map(|why| LunError::Gone(why.to_owned())))
    }

    fn is_drained(&self) -> bool {
        self.inner.is_drained()
    }

    fn is_quick(&self, durability: Durability) -> bool {
        !self.is_unreachable.load(Ordering::Relaxed) && self.inner.is_quick(durability)
    }

    fn ends_failed_requests(&self) -> bool {
        true
    }

    fn fence_others(&self) -> crate::FenceOutcome {
        self.reservation.as_ref().map_or_else(|| self.inner.fence_others(), |r| r.fence_others())
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        self.read(|| self.inner.read_at(buf, offset))
    }

    fn write_at(&self, buf: &[u8], offset: u64, durability: Durability) -> Result<()> {
        let request = || self.inner.write_at(buf, offset, durability);
        if durability == Durability::Fua { self.store(request) } else { self.write(request) }
    }

    fn write_vectored_at(&self, bufs: &[&[u8]], offset: u64, durability: Durability) -> Result<()> {
        let request = || self.inner.write_vectored_at(bufs, offset, durability);
        if durability == Durability::Fua { self.store(request) } else { self.write(request) }
    }

    fn write_and_flush(&self, bufs: &[&[u8]], offset: u64) -> Result<()> {
        self.store(|| self.inner.write_and_flush(bufs, offset))
    }

    fn flush(&self) -> Result<()> {
        self.store(|| self.inner.flush())
    }

    fn discard(&self, offset: u64, len: u64) -> Result<()> {
        self.write(|| self.inner.discard(offset, len))
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        self.write(|| self.inner.write_zeroes(offset, len))
    }

    fn allocate(&self, offset: u64, len: u64) -> Result<()> {
        self.write(|| self.inner.allocate(offset, len))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faulty::{FaultyDisk, Operation, Verdict};
    use crate::memory::MemoryDisk;
    use crate::recording::{Event, RecordingDisk};
    use parking_lot::Mutex;
    use std::path::PathBuf;
    use std::sync::mpsc::channel;

    fn failing(rule: impl Fn(u64) -> bool + Send + Sync + 'static) -> (Arc<RecordingDisk>, Arc<dyn Disk>) {
        let log = Arc::new(RecordingDisk::new(Arc::new(MemoryDisk::new(1 << 20))));
        let rule = move |n, _| if rule(n) { Verdict::Fail } else { Verdict::Pass };
        (Arc::clone(&log), Arc::new(FaultyDisk::new(log, Box::new(rule))))
    }

    fn with_lease() -> OpenOptions {
        let gate = LeaseGate::new();
        gate.open_until(crate::gate::boottime_ms() + 60_000);
        OpenOptions { gate: Some(gate), ..OpenOptions::default() }
    }

    /// The LUN was unreachable for a moment, and its volatile cache may be empty now. A repeated flush alone would then confirm a lost write.
    #[test]
    fn a_write_with_a_flush_is_repeated_as_a_whole() {
        // the flush fails, and so does the first read of block 0 after it
        let (log, faulty) = failing(|n| n == 1 || n == 2);
        let disk = SanDisk::new(faulty, &with_lease());
        disk.write_and_flush(&[&[1; 4096]], 0).expect("repeated");
        let flushes: Vec<bool> = log.log().iter().map(|e| *e == Event::Flush).collect();
        assert_eq!(flushes, [false, false, true], "write, failed flush, write, flush");
    }

    /// The target can be reached, and has not stored something. It may report that only once.
    #[test]
    fn a_refused_flush_is_not_repeated_and_none_succeeds_after_it() {
        type Request = fn(&SanDisk) -> Result<()>;
        let requests: [Request; 3] = [
            |disk| disk.flush(),
            |disk| disk.write_and_flush(&[&[1; 4096]], 0),
            // as a device does it
            |disk| disk.store(|| disk.inner.write_at(&[1; 4096], 0, Durability::Plain).and_then(|()| disk.inner.flush())),
        ];
        for (n, first) in requests.into_iter().enumerate() {
            let (log, faulty) = failing(move |at| at == u64::from(n > 0));
            let name = PathBuf::from(format!("refuses-{n}"));
            let open = |options: &OpenOptions| SanDisk::new(Arc::clone(&faulty), options).shared(&name);
            let cluster = open(&OpenOptions::default());
            let data = open(&with_lease());
            // even if the handle for the cluster area gets the error
            assert_eq!(first(&cluster).expect_err("refused").errno(), libc::EIO);
            assert!(!log.log().contains(&Event::Flush), "it was repeated");
            assert!(requests.iter().all(|next| next(&data).is_err()), "a later flush confirms lost data");
            assert!(data.write_at(&[1; 4096], 0, Durability::Plain).is_ok() && cluster.flush().is_ok());
            assert!(open(&with_lease()).flush().is_ok(), "the next mount begins anew");
        }
    }

    /// The target has dropped data and reported that to the first flush, so the second one succeeds there.
    #[test]
    fn a_flush_beside_a_refused_one_fails_too() {
        let (asks, question) = channel();
        let (answer, answers) = channel();
        let answers = Mutex::new(answers);
        let rule = move |n, operation| {
            if matches!(operation, Operation::Read { .. }) {
                asks.send(()).unwrap();
                answers.lock().recv().unwrap();
            }
            if n == 0 { Verdict::Fail } else { Verdict::Pass }
        };
        let disk = SanDisk::new(Arc::new(FaultyDisk::new(Arc::new(MemoryDisk::new(1 << 20)), Box::new(rule))), &with_lease());
        std::thread::scope(|scope| {
            let first = scope.spawn(|| disk.flush());
            question.recv().unwrap();
            let second = scope.spawn(|| disk.flush());
            std::thread::sleep(Duration::from_millis(100));
            answer.send(()).unwrap();
            assert!([first, second].map(|flush| flush.join().unwrap().is_err()) == [true; 2], "a flush confirms lost data");
        });
    }

    /// Regression test: requests waited forever, and the status promised that they would continue.
    #[test]
    fn requests_do_not_wait_for_a_removed_disk() {
        let scratch = tempfile::tempdir().expect("a temporary directory");
        let dir = scratch.path();
        let link = dir.join("259:1");
        let requests: [fn(&SanDisk) -> Result<()>; 2] = [|disk| disk.read_at(&mut [0; 4096], 0), |disk| disk.flush()];
        for request in requests {
            std::fs::create_dir_all(&link).unwrap();
            let gone = link.clone();
            // the disk is only unreachable at first
            let (_, faulty) = failing(move |n| n != 3 || std::fs::remove_dir(&gone).is_ok());
            let disk = SanDisk::new(faulty, &with_lease()).watched(Presence::at(link.clone()));
            assert!(disk.permanent_error().is_none());
            std::assert_matches!(request(&disk), Err(LunError::Gone(why)) if why.contains("has removed the disk"));
            assert!(disk.permanent_error().is_some());
        }
        std::fs::create_dir_all(&link).unwrap();
        let presence = Presence::at(link).unwrap();
        std::fs::remove_dir_all(dir).unwrap();
        assert!(!presence.is_removed(), "sysfs was unmounted");
    }

    #[test]
    fn a_device_that_is_away_has_not_refused_a_flush() {
        for (errno, has_refused) in [(libc::EIO, false), (libc::ENODEV, false), (libc::EREMOTEIO, true)] {
            let disk = SanDisk::new(failing(|_| true).1, &OpenOptions::default());
            let flush = || Err(LunError::io("flush", 0, std::io::Error::from_raw_os_error(errno)));
            assert_eq!(disk.store(flush).expect_err("failed").errno(), errno);
            assert_eq!(disk.failed_flushes.any_since_open(), has_refused, "errno {errno}");
        }
    }
}
