//! Waits for a cluster lock on behalf of a request that may be abandoned.
//!
//! Invariant: an abandoned request frees its worker thread. Otherwise a monitor that kills and repeats a command while a host hangs would use
//! up the workers, which all other files need too.

use super::Volume;
use super::ticket::Ticket;
use crate::error::FsError;
use luna_dlm::{Hold, LockError, Mode, Name};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// How often a request that waits for a lock checks whether it was abandoned.
const ABANDONMENT_POLL: Duration = Duration::from_millis(250);

type Waker = Box<dyn FnOnce(Result<Hold, LockError>) + Send>;

impl Volume {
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
