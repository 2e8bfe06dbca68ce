//! Runs one seed, and turns a panic in a core into a violation.

use crate::{Report, Setup, Violation, world};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs one seed: faults, then the end of all faults, then everything must make progress.
///
/// # Errors
/// The first violation. A panic in a core is one, too.
pub fn run(setup: &Setup) -> Result<Report, Violation> {
    let mut w = world::World::new(setup);
    guarded(&mut w, |w| w.run_phases().map(|()| w.report()))
}

/// Runs `story`. A panic in a core becomes a violation.
pub(crate) fn guarded<T>(w: &mut world::World, story: impl FnOnce(&mut world::World) -> Result<T, String>) -> Result<T, Violation> {
    let what = match catch_unwind(AssertUnwindSafe(|| story(w))) {
        Ok(Ok(told)) => return Ok(told),
        Ok(Err(what)) => what,
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
            format!("a core panicked: {}", text.unwrap_or_default())
        }
    };
    Err(Violation { seed: w.setup.seed, at_ms: w.now, what, tail: w.tail() })
}
