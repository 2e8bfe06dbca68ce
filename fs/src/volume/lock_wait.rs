//! Waits for a cluster lock on behalf of a request that may be abandoned, or that may not need the lock.
//!
//! Invariant: an abandoned request frees its worker thread. Otherwise a monitor that kills and repeats a command while a host hangs would use
//! up the workers, which all other files need too.

use super::Volume;
use super::ticket::Ticket;
use crate::error::FsError;
use crate::metadata::lock_names;
use luna_dlm::{Answer, Hold, LockError, Mode, Name, Threads, Urgency};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// How often a request that waits for a lock checks whether it was abandoned.
const ABANDONMENT_POLL: Duration = Duration::from_millis(250);

type Waker = Box<dyn FnOnce(Result<Hold, LockError>) + Send>;

impl Volume {
    /// Waits for an allocation group for a limited time, and has no host evicted for it. After `None`, the allocator avoids the group until
    /// it is granted.
    pub(super) fn hold_group_within(&self, ag: u64, timeout: Duration) -> Result<Option<Hold>, FsError> {
        if self.meta.lock().hints.is_overdue(ag) {
            return Ok(None);
        }
        let answer = Arc::new(Answer::default());
        let theirs = Arc::clone(&answer);
        let request = Arc::new(());
        let pending = Arc::downgrade(&request);
        let waker = move |hold| {
            drop(request);
            theirs.give(hold);
        };
        Urgency::Optional.apply(|| self.locks.want(&lock_names::group(ag), Mode::Ex, Box::new(waker)));
        let threads = self.runtime.as_deref().map(|runtime| runtime as &dyn Threads);
        let granted = self.waits.lock.time(|| answer.take_within(threads, timeout));
        if granted.is_none() {
            self.meta.lock().hints.note_overdue(ag, pending);
        }
        granted.transpose().map_err(|error| FsError::Withdrawn(error.to_string()))
    }

    /// Waits for a lock, unless the request is abandoned first.
    pub(crate) fn hold_for(&self, ticket: &Ticket, name: &Name, mode: Mode) -> Result<Hold, FsError> {
        if ticket.may_be_abandoned() {
            await_grant(ticket, |waker| self.locks.want(name, mode, waker), || ())
        } else {
            self.locks.hold(name, mode).map_err(|e| FsError::Withdrawn(e.to_string()))
        }
    }
}

/// Calls `request` to ask for a lock, and `on_poll` regularly until it is granted. If the request is abandoned, a later grant is dropped.
pub(super) fn await_grant(ticket: &Ticket, request: impl FnOnce(Waker), mut on_poll: impl FnMut()) -> Result<Hold, FsError> {
    luna_sys::lane::waits_for_host();
    let (sender, answer) = channel();
    request(Box::new(move |hold| drop(sender.send(hold))));
    loop {
        match answer.recv_timeout(ABANDONMENT_POLL) {
            Ok(hold) => return hold.map_err(|e| FsError::Withdrawn(e.to_string())),
            Err(RecvTimeoutError::Disconnected) => return Err(FsError::ended()),
            Err(RecvTimeoutError::Timeout) => ticket.check()?,
        }
        on_poll();
    }
}
