//! How much depends on a lock request. The requester states it, and it decides whether a silent host is evicted for the request.

use std::cell::Cell;

/// Who waits for a lock, from the least to the most urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// The requester can do without the lock, so no host is evicted for it.
    Optional,
    /// Work that can wait for the failover time.
    Background,
    /// The same for a request of a service, which keeps this urgency on the worker threads.
    Unattended,
    /// A guest or a user. This is the default.
    Application,
}

thread_local! {
    static CURRENT: Cell<Urgency> = const { Cell::new(Urgency::Application) };
}

impl Urgency {
    /// Gives this urgency to the requests that `work` makes on the calling thread.
    pub fn apply<T>(self, work: impl FnOnce() -> T) -> T {
        let before = CURRENT.replace(self);
        let result = work();
        CURRENT.set(before);
        result
    }

    /// Gives this urgency to all further requests of the calling thread.
    #[inline]
    pub fn set(self) {
        CURRENT.set(self);
    }

    /// That of the calling thread.
    #[inline]
    #[must_use]
    pub fn current() -> Self {
        CURRENT.get()
    }
}

/// Runs work for which no application is waiting.
pub fn in_background<T>(work: impl FnOnce() -> T) -> T {
    Urgency::Background.apply(work)
}
