//! How much depends on a lock request. The requester states it, and it decides whether a silent host is evicted for the request.
//!
//! Invariant: work that continues on another thread takes its [`Originator`] along.

use std::cell::Cell;

/// Who waits for a lock, from the least to the most urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// The requester can do without the lock, so no host is evicted for it.
    Optional,
    /// Work that can wait for the failover time.
    Background,
    /// A guest or a user. This is the default.
    Application,
}

/// On whose behalf a thread works.
#[derive(Clone, Copy, Debug)]
pub enum Originator {
    /// Its urgency is known.
    Known(Urgency),
    /// A thread of another process. Most requests find their locks cached, so its urgency is looked up only when it is needed.
    Client {
        /// The ID of that thread.
        thread: u32,
        /// Whether nobody waits for that thread.
        is_unattended: fn(u32) -> bool,
    },
}

thread_local! {
    static CURRENT: Cell<Originator> = const { Cell::new(Originator::Known(Urgency::Application)) };
}

impl Originator {
    /// The originator of the calling thread.
    #[inline]
    #[must_use]
    pub fn current() -> Self {
        CURRENT.get()
    }

    /// Attributes the requests to this originator that `work` makes on the calling thread.
    pub fn apply<T>(self, work: impl FnOnce() -> T) -> T {
        let before = CURRENT.replace(self);
        let result = work();
        CURRENT.set(before);
        result
    }

    /// Attributes all further requests of the calling thread to this originator.
    #[inline]
    pub fn set(self) {
        CURRENT.set(self);
    }
}

impl Urgency {
    /// Gives this urgency to the requests that `work` makes on the calling thread.
    pub fn apply<T>(self, work: impl FnOnce() -> T) -> T {
        Originator::Known(self).apply(work)
    }

    /// The urgency of the calling thread's originator. It stays the same even if that client exits.
    #[must_use]
    pub fn current() -> Self {
        let urgency = match Originator::current() {
            Originator::Known(urgency) => urgency,
            Originator::Client { thread, is_unattended } if is_unattended(thread) => Self::Background,
            Originator::Client { .. } => Self::Application,
        };
        Originator::Known(urgency).set();
        urgency
    }
}

/// Runs work for which no application is waiting.
pub fn in_background<T>(work: impl FnOnce() -> T) -> T {
    Urgency::Background.apply(work)
}
