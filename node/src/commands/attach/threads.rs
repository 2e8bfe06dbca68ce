//! Threads for the work on attached disks.

use parking_lot::Mutex;

/// The kernel takes some hundredths of a second to remove a device, and mostly waits.
const AT_ONCE: usize = 16;

/// Returns `false` if the thread cannot be started.
pub(super) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> bool {
    let thread = std::thread::Builder::new().name(name.into()).spawn(work);
    thread.inspect_err(|error| tracing::error!(%error, "cannot start a thread for attached disks")).is_ok()
}

/// Calls `work` for each item, for several at a time. Returns the errors.
pub(super) fn for_each<T: Sync>(items: &[T], work: impl Fn(&T) -> Result<(), String> + Sync) -> Vec<String> {
    let (rest, errors) = (Mutex::new(items.iter()), Mutex::new(Vec::new()));
    let next = || rest.lock().next();
    let run = || std::iter::from_fn(next).filter_map(|item| work(item).err()).for_each(|error| errors.lock().push(error));
    std::thread::scope(|scope| {
        for _ in 1..items.len().min(AT_ONCE) {
            // the others do its part
            let _ = std::thread::Builder::new().name("luna-disk".into()).spawn_scoped(scope, run);
        }
        run();
    });
    errors.into_inner()
}
