//! Changes that wait here because the lease of this host has expired, which usually means that the LUN is unreachable.
//!
//! The lease gate below the file system would hold them back too. But a write that waits there counts as submitted, so it could not be
//! abandoned, and its process could not be killed.
//!
//! Invariants:
//! - Only a request that has changed nothing waits here, and it holds no lock meanwhile. A write waits without a thread.
//! - The lease gate alone keeps writes from the LUN. A write that passes here just before the lease expires waits there.

use crate::error::FsError;
use crate::file::io::FileIo;
use crate::file::qos::limiter::Job;
use crate::volume::Ticket;
use std::sync::Arc;
use std::time::Duration;

/// How often a worker thread checks whether the lease was renewed.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl FileIo {
    /// Whether I/O would wait for the lease. It does not if it would fail.
    pub(in crate::file) fn is_paused(&self) -> bool {
        let volume = &self.volume;
        volume.cluster.awaits_lease() && !self.has_ended() && volume.check_active().is_ok() && volume.disk.permanent_error().is_none()
    }

    /// Starts a write when I/O is no longer paused. Writes start in the order of their arrival.
    pub(in crate::file) fn when_resumed(self: &Arc<Self>, write: Job) {
        let mut waiting = self.waiting.for_lease.lock();
        waiting.push(write);
        let is_first = waiting.len() == 1;
        drop(waiting);
        if is_first {
            let io = Arc::clone(self);
            self.pool.spawn_disk(move || io.resume_writes());
        }
    }

    fn resume_writes(&self) {
        while self.is_paused() {
            self.volume.sleep(POLL_INTERVAL);
        }
        let writes = std::mem::take(&mut *self.waiting.for_lease.lock());
        writes.into_iter().for_each(|write| write());
        self.poll_completions();
    }

    /// Blocks a worker thread while I/O is paused, as long as its request can be abandoned. Fails if it is.
    pub(crate) fn wait_for_lease(&self, ticket: &Ticket) -> Result<(), FsError> {
        while ticket.may_be_abandoned() && self.is_paused() {
            ticket.check()?;
            self.volume.sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Pins a request whose changes take several steps, before the first of them. For a worker thread.
    pub(crate) fn begin_changes(&self, ticket: &Ticket) -> Result<(), FsError> {
        self.wait_for_lease(ticket)?;
        ticket.pin()
    }
}
