//! The queues of this process that hold requests back, so that the wait for space on a full LUN can release them.

use parking_lot::Mutex;
use std::sync::{Arc, Weak};

/// A queue that holds requests back while others are in flight.
pub(crate) trait Backlog: Send + Sync {
    /// Starts all waiting requests, whatever is in flight.
    fn start_all(self: Arc<Self>);
}

static ALL: Mutex<Vec<Weak<dyn Backlog>>> = Mutex::new(Vec::new());

/// Includes `queue` in [`start_all`] for as long as it exists.
pub(crate) fn register(queue: Weak<impl Backlog + 'static>) {
    let mut all = ALL.lock();
    all.retain(|queue| queue.strong_count() > 0);
    all.push(queue);
}

/// Starts the waiting requests of all queues.
pub(crate) fn start_all() {
    let all: Vec<Arc<dyn Backlog>> = ALL.lock().iter().filter_map(Weak::upgrade).collect();
    all.into_iter().for_each(Backlog::start_all);
}
