//! Tells the lock requests of background work from those of applications. Only an application's wait justifies evicting a silent host.

use std::cell::Cell;

thread_local! {
    static IS_BACKGROUND: Cell<bool> = const { Cell::new(false) };
}

/// Runs work for which no application is waiting.
pub fn in_background<T>(work: impl FnOnce() -> T) -> T {
    let before = IS_BACKGROUND.replace(true);
    let result = work();
    IS_BACKGROUND.set(before);
    result
}

pub(super) fn is_background() -> bool {
    IS_BACKGROUND.get()
}
