//! The I/O that a thread holds back, in order to submit several with one system call.
//!
//! Invariant: nothing is submitted from inside a completion. Submitting can block, and would then hold up the completions behind that one.

use std::cell::{Cell, RefCell};
use std::sync::{Arc, Weak};

/// A queue that holds I/O back.
pub trait Collector {
    /// Submits all that the calling thread has held back.
    fn submit_collected(self: Arc<Self>);
}

thread_local! {
    static QUEUES: RefCell<Vec<Weak<dyn Collector>>> = const { RefCell::new(Vec::new()) };
    static FOLLOW_UPS: RefCell<Vec<Box<dyn FnOnce()>>> = const { RefCell::new(Vec::new()) };
    static HAS_GROWN: Cell<bool> = const { Cell::new(false) };
    static IS_COMPLETING: Cell<bool> = const { Cell::new(false) };
}

/// Includes `queue` in this thread's next [`submit`].
pub fn add<Q: Collector + 'static>(queue: &Arc<Q>) {
    HAS_GROWN.set(true);
    QUEUES.with_borrow_mut(|queues| {
        if !queues.iter().any(|known| std::ptr::addr_eq(known.as_ptr(), Arc::as_ptr(queue))) {
            queues.push(Arc::<Q>::downgrade(queue));
        }
    });
}

/// Submits all that this thread has held back.
pub fn submit() {
    HAS_GROWN.set(false);
    while !is_completing()
        && let Some(queue) = QUEUES.with_borrow_mut(Vec::pop)
    {
        queue.upgrade().into_iter().for_each(Collector::submit_collected);
    }
}

/// Submits unless something was added since the last call, so that requests for metadata do not delay I/O.
pub fn submit_unless_growing() {
    if !HAS_GROWN.replace(false) {
        submit();
    }
}

/// Whether this thread is running a batch of AIO completions, which must not wait for the disk.
pub fn is_completing() -> bool {
    IS_COMPLETING.get()
}

/// Runs `job` at the end of that batch, or immediately if there is none.
pub fn after_completions(job: impl FnOnce() + 'static) {
    if is_completing() { FOLLOW_UPS.with_borrow_mut(|jobs| jobs.push(Box::new(job))) } else { job() }
}

/// Runs completions, and then submits the I/O that they have started or made room for.
pub(super) fn during(completions: impl FnOnce()) {
    let was_completing = IS_COMPLETING.replace(true);
    completions();
    while let Some(job) = FOLLOW_UPS.with_borrow_mut(Vec::pop) {
        job();
    }
    IS_COMPLETING.set(was_completing);
    submit();
}
