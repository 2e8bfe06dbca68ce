//! Decides whether a request changes something or is abandoned, when the process that waits for it is killed (`fuse/killable.rs`).
//!
//! A request is *pinned* just before its first change, and *abandoned* just before its early reply. One atomic word decides which comes first.
//!
//! Invariant: an abandoned request changes nothing. The kernel releases its locks and those of the process after the reply, so a later change
//! could overwrite the work of the next process.

use crate::error::FsError;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

const ABANDONABLE: u8 = 0;
const PINNED: u8 = 1;
const ABANDONED: u8 = 2;

/// The state of a request that may be abandoned. It shares an allocation with the reply, because every read and write needs one.
pub(crate) struct Abandonable<R: ?Sized> {
    state: AtomicU8,
    pub(crate) reply: R,
}

impl<R> Abandonable<R> {
    pub(crate) fn new(reply: R) -> Self {
        Self { state: AtomicU8::new(ABANDONABLE), reply }
    }
}

impl<R: ?Sized> Abandonable<R> {
    /// Returns `false` if the request is pinned.
    pub(crate) fn abandon(&self) -> bool {
        self.leave(ABANDONABLE, ABANDONED) != PINNED
    }

    pub(crate) fn is_pinned(&self) -> bool {
        self.state.load(Ordering::Acquire) == PINNED
    }

    /// Changes the state if it is `from`. Returns the previous state.
    fn leave(&self, from: u8, to: u8) -> u8 {
        let (Ok(previous) | Err(previous)) = self.state.compare_exchange(from, to, Ordering::AcqRel, Ordering::Acquire);
        previous
    }
}

/// What the code that executes a request knows of its state. The default is for work that is never abandoned.
#[derive(Clone, Default)]
pub(crate) struct Ticket(Option<Arc<Abandonable<dyn Send + Sync>>>);

impl Ticket {
    pub(crate) fn new(request: Arc<Abandonable<dyn Send + Sync>>) -> Self {
        Self(Some(request))
    }

    /// Whether the request is abandoned, or still can be.
    pub(crate) fn may_be_abandoned(&self) -> bool {
        self.0.as_ref().is_some_and(|request| !request.is_pinned())
    }

    /// Fails if the request was abandoned. This only saves work: a change needs [`Self::pin`].
    pub(crate) fn check(&self) -> Result<(), FsError> {
        let is_abandoned = self.0.as_ref().is_some_and(|request| request.state.load(Ordering::Acquire) == ABANDONED);
        if is_abandoned { Err(FsError::Interrupted) } else { Ok(()) }
    }

    /// Call this before the first change. Fails if the request was abandoned; otherwise its process waits for the result from now on.
    pub(crate) fn pin(&self) -> Result<(), FsError> {
        let is_abandoned = self.0.as_ref().is_some_and(|request| request.leave(ABANDONABLE, PINNED) == ABANDONED);
        if is_abandoned { Err(FsError::Interrupted) } else { Ok(()) }
    }

    /// Runs `step`, which may pin the request, and undoes that if `has_changed` says that the step had no effect.
    pub(crate) fn try_change<T>(&self, step: impl FnOnce() -> T, has_changed: impl FnOnce(&T) -> bool) -> T {
        let unpinned = self.0.as_ref().filter(|request| !request.is_pinned());
        let result = step();
        if let Some(request) = unpinned.filter(|_| !has_changed(&result)) {
            request.leave(PINNED, ABANDONABLE);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::lock_names;
    use crate::metadata::transaction::LockModes;
    use crate::op::{self, Cred};
    use crate::testkit::hosts::hosts;
    use crate::volume::{Needs, Wait};
    use luna_dlm::Mode;
    use std::time::Duration;

    fn request() -> (Arc<Abandonable<()>>, Ticket) {
        let request = Arc::new(Abandonable::new(()));
        (Arc::clone(&request), Ticket::new(request))
    }

    #[test]
    fn a_request_is_either_pinned_or_abandoned() {
        let (pinned, ticket) = request();
        assert!(ticket.pin().is_ok() && !pinned.abandon() && ticket.check().is_ok() && ticket.pin().is_ok());
        let (abandoned, ticket) = request();
        assert!(abandoned.abandon() && ticket.check().is_err() && ticket.pin().is_err());
        assert!(ticket.try_change(|| ticket.pin(), Result::is_ok).is_err() && ticket.pin().is_err());
    }

    #[test]
    fn a_request_that_is_abandoned_during_its_transaction_commits_nothing() {
        let hosts = hosts(1, |_| None);
        let volume = &hosts[0].fs.volume;
        let root = volume.sb().root_ino;
        // The first change of a mount restarts before its commit, and would notice the abandonment then.
        volume.run(|tx| op::mkdir(tx, root, b"first", 0o755, &Cred::default())).expect("mkdir");
        let (request, ticket) = request();
        let ran = volume.run_for(&ticket, &LockModes::new(), &mut Needs::new(), Wait::Yes, |tx| {
            op::mkdir(tx, root, b"new", 0o755, &Cred::default())?;
            Ok(request.abandon())
        });
        std::assert_matches!(ran, Err(FsError::Interrupted));
        std::assert_matches!(volume.run(|tx| op::lookup(tx, root, b"new")), Err(FsError::NotFound));
    }

    #[test]
    fn an_abandoned_request_stops_waiting_for_a_lock() {
        let hosts = hosts(2, |_| None);
        let volume = Arc::clone(&hosts[0].fs.volume);
        let root = volume.sb().root_ino;
        let name = lock_names::inode(root);
        let hold = hosts[1].fs.volume.locks.hold(&name, Mode::Ex).expect("the lock");
        let (request, ticket) = request();
        request.abandon();
        let waiter = std::thread::spawn(move || {
            volume.run_for(&ticket, &LockModes::new(), &mut Needs::from([(name, Mode::Ex)]), Wait::Yes, |_| Ok(()))
        });
        luna_wait::wait_until("the thread is free", Duration::from_mins(1), || waiter.is_finished()).expect("ends");
        std::assert_matches!(waiter.join(), Ok(Err(FsError::Interrupted)));
        drop(hold);
        hosts[0].fs.run(|tx| op::mkdir(tx, root, b"first", 0o755, &Cred::default())).expect("mkdir");
        hosts[1].fs.run(|tx| op::mkdir(tx, root, b"second", 0o755, &Cred::default())).expect("the late grant keeps no hold");
    }

    #[test]
    fn a_step_without_an_effect_undoes_only_its_own_pin() {
        let (request, ticket) = request();
        ticket.try_change(|| ticket.pin(), |_| false).expect("pins");
        assert!(!request.is_pinned());
        ticket.try_change(|| ticket.pin(), |_| true).expect("pins");
        ticket.try_change(|| ticket.pin(), |_| false).expect("pins");
        assert!(!request.abandon());
    }
}
