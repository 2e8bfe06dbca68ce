//! Threads for the work on attached images.

use parking_lot::Mutex;

/// Removing a device takes the kernel tens of milliseconds, most of it idle, so several removals run concurrently.
const MAX_THREADS: usize = 16;

/// Returns `false` if the thread cannot be started.
pub(super) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> bool {
    let thread = luna_sys::threads::spawn(name, work);
    thread.inspect_err(|error| tracing::error!(%error, "cannot start a thread for attached images")).is_ok()
}

/// Calls `work` for each item, on up to [`MAX_THREADS`] threads. Returns the errors.
pub(super) fn for_each<T: Sync, E: Send>(items: &[T], work: impl Fn(&T) -> Result<(), E> + Sync) -> Vec<E> {
    let rest = Mutex::new(items.iter());
    let errors = Mutex::new(Vec::new());
    let next = || rest.lock().next();
    let drain = || std::iter::from_fn(next).filter_map(|item| work(item).err()).for_each(|error| errors.lock().push(error));
    // At the daemon's priority, this many busy threads would starve the kernel threads that carry the heartbeats.
    let run = || luna_sys::priority::ordinary(drain);
    std::thread::scope(|scope| {
        for _ in 1..items.len().min(MAX_THREADS) {
            // If a thread cannot be started, the other threads take over its items.
            let _ = std::thread::Builder::new().name("luna-disk".into()).spawn_scoped(scope, run);
        }
        run();
    });
    errors.into_inner()
}
