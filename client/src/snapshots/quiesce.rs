//! Lets the caller of an engine freeze a guest for just the instant of a snapshot, however long the engine works before and after it.

use std::any::Any;
use std::cell::RefCell;
use std::rc::Rc;

/// Freezes the guest. Dropping the result thaws it.
pub type Freeze = Rc<dyn Fn() -> Box<dyn Any>>;

thread_local! {
    static FREEZE: RefCell<Option<Freeze>> = const { RefCell::new(None) };
}

/// Runs `work`, and calls `freeze` for each group of snapshots that it takes on this thread.
pub fn with_freeze<T>(freeze: Freeze, work: impl FnOnce() -> T) -> T {
    let outer = FREEZE.replace(Some(freeze));
    let result = work();
    FREEZE.set(outer);
    result
}

pub(super) fn freeze() -> Option<Box<dyn Any>> {
    FREEZE.with_borrow(Clone::clone).map(|freeze| freeze())
}
