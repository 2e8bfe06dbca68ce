//! The thread-safe interface of the file system to byte-range locks: start an operation, get its result, cancel it.
//!
//! Invariant: every operation gets exactly one result, even if it is cancelled or the host is withdrawn. Otherwise a
//! process would hang. If an owner that never locked anything unlocks, no message is sent, so closing a file is free.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Op, Owner, PosixError, PosixLock, PosixResult, RangeTables, Space};
use crate::cache::{Answer, Threads};
use crate::name::Name;
use crate::urgency::Urgency;

/// Identifies one operation of one client.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Token(
    /// Never used twice in one incarnation.
    pub u64,
);

/// Sends operations to the core, as `Input::Posix` and `Input::PosixCancel`. Only enqueue: do not deliver the result
/// within the call, or it deadlocks.
pub trait PosixRequester: Send + Sync {
    /// Starts `op`. The result arrives through [`PosixClient::done`].
    fn posix(&self, token: u64, name: Name, op: Op);
    /// Stops waiting. The operation still gets a result.
    fn cancel(&self, token: u64);
}

type Completion = Box<dyn FnOnce(PosixResult) + Send>;

/// An owner that may hold ranges: lock name, space, owner number.
type Holder = (Name, Space, u64);

struct PendingOp {
    name: Name,
    /// The owner that holds a range if this operation succeeds.
    wants: Option<Holder>,
    urgency: Urgency,
    done: Completion,
}

#[derive(Default)]
struct State {
    next: u64,
    open: BTreeMap<u64, PendingOp>,
    /// Owners that may hold ranges. All others unlock without a message.
    owners: BTreeSet<Holder>,
    /// The lock table; used only without a cluster.
    tables: RangeTables,
    withdrawn: bool,
}

/// Byte-range locks for the processes of one host. The rules are at the top of this file.
pub struct PosixClient {
    slot: u16,
    requester: Option<Arc<dyn PosixRequester>>,
    threads: Option<Arc<dyn Threads>>,
    state: Mutex<State>,
}

impl PosixClient {
    /// A client for the host in `slot`.
    #[must_use]
    pub fn new(slot: u16, requester: Arc<dyn PosixRequester>) -> Arc<Self> {
        Arc::new(Self { slot, requester: Some(requester), threads: None, state: Mutex::default() })
    }

    /// Like [`Self::new`], for the simulator: callers wait through `threads`.
    #[must_use]
    pub fn with_threads(slot: u16, requester: Arc<dyn PosixRequester>, threads: Arc<dyn Threads>) -> Arc<Self> {
        Arc::new(Self { slot, requester: Some(requester), threads: Some(threads), state: Mutex::default() })
    }

    /// A client for one host without a cluster.
    #[must_use]
    pub fn local() -> Arc<Self> {
        Arc::new(Self { slot: 0, requester: None, threads: None, state: Mutex::default() })
    }

    /// Notes a range that this host has kept through a restart, so that its owner can release it.
    pub fn inherit(&self, name: &Name, lock: &PosixLock) {
        self.state.lock().owners.insert((*name, lock.space, lock.owner.id));
    }

    /// The owner with number `id` on this host.
    #[must_use]
    pub const fn owner(&self, id: u64) -> Owner {
        Owner { slot: self.slot, id }
    }

    /// Starts an operation. `done` is called once, possibly before this function returns. Pass the token to
    /// [`Self::cancel`].
    pub fn start(&self, name: &Name, op: Op, done: Box<dyn FnOnce(PosixResult) + Send>) -> Token {
        let mut state = self.state.lock();
        state.next += 1;
        let token = state.next;
        if state.withdrawn {
            drop(state);
            done(Err(PosixError::Withdrawn));
            return Token(token);
        }
        let is_whole_file = |start, end| start == 0 && end == u64::MAX;
        let mut wants = None;
        match op {
            Op::Set { lock, .. } => {
                let holder = (*name, lock.space, lock.owner.id);
                state.owners.insert(holder);
                wants = Some(holder);
            }
            Op::Unset { space, owner, start, end } if is_whole_file(start, end) && !state.owners.remove(&(*name, space, owner.id)) => {
                drop(state);
                done(Ok(None));
                return Token(token);
            }
            Op::Unset { .. } | Op::Get(_) => {}
        }
        state.open.insert(token, PendingOp { name: *name, wants, urgency: Urgency::current(), done });
        if let Some(requester) = &self.requester {
            requester.posix(token, *name, op);
        } else {
            let mut answers = Vec::new();
            state.tables.op((0, token), *name, op, &mut answers);
            Self::deliver(state, answers);
        }
        Token(token)
    }

    /// Stops waiting. The result is `Interrupted`, or success if the grant was already in flight.
    pub fn cancel(&self, token: Token) {
        let mut state = self.state.lock();
        let Some(name) = state.open.get(&token.0).map(|open| open.name) else { return };
        if let Some(requester) = &self.requester {
            requester.cancel(token.0);
        } else {
            let mut answers = Vec::new();
            state.tables.cancel((0, token.0), &name, &mut answers);
            Self::deliver(state, answers);
        }
    }

    /// The urgency with which an operation was started, unless it has its result.
    #[must_use]
    pub fn urgency(&self, token: u64) -> Option<Urgency> {
        self.state.lock().open.get(&token).map(|open| open.urgency)
    }

    /// Delivers a result from the core (`Output::PosixDone`).
    pub fn done(&self, token: u64, result: PosixResult) {
        Self::deliver(self.state.lock(), vec![((self.slot, token), result)]);
    }

    /// The host was withdrawn: all open and later operations fail.
    pub fn withdraw(&self) {
        let mut state = self.state.lock();
        state.withdrawn = true;
        let answers = state.open.keys().map(|token| ((self.slot, *token), Err(PosixError::Withdrawn))).collect();
        Self::deliver(state, answers);
    }

    fn deliver(mut state: parking_lot::MutexGuard<'_, State>, answers: Vec<(super::RequestId, PosixResult)>) {
        let take = |((_, token), result): (super::RequestId, PosixResult)| {
            let open = state.open.remove(&token)?;
            // The owner may have unlocked everything while this request waited, and was removed from the set then.
            state.owners.extend(open.wants.filter(|_| result.is_ok()));
            Some((open, result))
        };
        let calls: Vec<_> = answers.into_iter().filter_map(take).collect();
        drop(state);
        for (open, result) in calls {
            open.urgency.apply(|| (open.done)(result));
        }
    }

    /// Starts an operation and waits for its result. Not for FUSE threads.
    ///
    /// # Errors
    /// The error of the operation.
    pub fn run(&self, name: &Name, op: Op) -> PosixResult {
        let answer = Arc::new(Answer::default());
        let theirs = Arc::clone(&answer);
        self.start(name, op, Box::new(move |result| theirs.give(result)));
        answer.take(self.threads.as_deref())
    }

    /// `F_SETLK` (`wait` false) or `F_SETLKW`; `end` is inclusive.
    ///
    /// # Errors
    /// `WouldBlock`, `Deadlock`, `NoLocks`, `Invalid`, `Withdrawn`.
    #[allow(clippy::too_many_arguments, reason = "the arguments of fcntl, in their order")]
    pub fn setlk(&self, name: &Name, owner: u64, start: u64, end: u64, write: bool, wait: bool, pid: u32) -> Result<(), PosixError> {
        let lock = PosixLock { space: Space::Range, owner: self.owner(owner), start, end, write, pid };
        self.run(name, Op::Set { lock, wait }).map(|_| ())
    }

    /// `F_SETLK` with `F_UNLCK`.
    ///
    /// # Errors
    /// `Withdrawn`.
    pub fn unlock(&self, name: &Name, owner: u64, start: u64, end: u64) -> Result<(), PosixError> {
        self.run(name, Op::Unset { space: Space::Range, owner: self.owner(owner), start, end }).map(|_| ())
    }

    /// `F_GETLK`: returns the first conflicting lock.
    ///
    /// # Errors
    /// `Withdrawn`.
    pub fn getlk(&self, name: &Name, owner: u64, start: u64, end: u64, write: bool) -> PosixResult {
        self.run(name, Op::Get(PosixLock { space: Space::Range, owner: self.owner(owner), start, end, write, pid: 0 }))
    }

    /// Unlocks all ranges of the owner in the space. Sends no message if it never locked anything.
    ///
    /// # Errors
    /// `Withdrawn`.
    pub fn release_owner(&self, name: &Name, space: Space, owner: u64) -> Result<(), PosixError> {
        self.run(name, Op::release_owner(space, self.owner(owner))).map(|_| ())
    }
}

impl std::fmt::Debug for PosixClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PosixClient").field("slot", &self.slot).field("open", &self.state.lock().open.len()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_client_waits_wakes_and_cancels() {
        let (client, name) = (PosixClient::local(), Name::default());
        client.setlk(&name, 1, 0, 9, true, false, 11).expect("free");
        assert_eq!(client.setlk(&name, 2, 5, 5, false, false, 12), Err(PosixError::WouldBlock));
        assert_eq!(client.getlk(&name, 2, 0, 99, false).expect("answers").map(|l| (l.start, l.end, l.pid)), Some((0, 9, 11)));
        let answers: Arc<Mutex<Vec<PosixResult>>> = Arc::default();
        let push = |a: &Arc<Mutex<Vec<PosixResult>>>| {
            let a = Arc::clone(a);
            Box::new(move |r| a.lock().push(r))
        };
        let wanted = |id| PosixLock { space: Space::Range, owner: client.owner(id), start: 3, end: 4, write: true, pid: 1 };
        let token = client.start(&name, Op::Set { lock: wanted(2), wait: true }, push(&answers));
        client.start(&name, Op::Set { lock: wanted(3), wait: true }, push(&answers));
        client.cancel(token);
        assert_eq!(*answers.lock(), [Err(PosixError::Interrupted)]);
        client.release_owner(&name, Space::Range, 1).expect("released");
        assert_eq!(*answers.lock(), [Err(PosixError::Interrupted), Ok(None)]);
        client.withdraw();
        assert_eq!(client.setlk(&name, 1, 0, 9, true, true, 1), Err(PosixError::Withdrawn));
    }

    /// One thread of a process waits for a lock while another thread closes a descriptor of the same file. The lock
    /// that is granted afterwards can still be unlocked.
    #[test]
    fn a_lock_granted_after_a_concurrent_close_can_be_unlocked() {
        let (client, name) = (PosixClient::local(), Name::default());
        client.setlk(&name, 1, 0, u64::MAX, true, false, 11).expect("free");
        let lock = PosixLock { space: Space::Range, owner: client.owner(2), start: 0, end: u64::MAX, write: true, pid: 12 };
        client.start(&name, Op::Set { lock, wait: true }, Box::new(|got| assert_eq!(got, Ok(None))));
        client.release_owner(&name, Space::Range, 2).expect("closed");
        client.unlock(&name, 1, 0, u64::MAX).expect("lets 2 go on");
        client.unlock(&name, 2, 0, u64::MAX).expect("let go");
        assert_eq!(client.setlk(&name, 3, 0, u64::MAX, true, false, 13), Ok(()));
    }
}
