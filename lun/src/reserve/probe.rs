//! Single steps of a registration, for `luna certify`: it must see what the LUN answers to each of them. A mount uses none.

use super::Reservation;
use super::order::{PrCommand, PrOutcome};
use std::path::Path;

impl Reservation {
    /// Whether the LUN knows this path by `key`. If so, the LUN is reserved afterwards. `None`: the path has failed.
    pub fn is_registered_as(&self, path: &Path, key: u64) -> Option<bool> {
        let outcome = self.paths.run(path, PrCommand::Reserve(key));
        (!matches!(outcome, PrOutcome::PathFailed(_))).then_some(outcome == PrOutcome::Done)
    }

    /// Whether this process has found the LUN reserved on purpose: a fenced host may still hold writes for it.
    pub fn was_kept(&self) -> bool {
        self.was_kept
    }

    /// Removes the key from one path, which is then like one that has appeared after the registration. [`Self::check`] repairs this.
    pub fn unregister_path(&self, path: &Path) -> bool {
        self.paths.run(path, PrCommand::Unregister(self.key)) == PrOutcome::Done
    }
}
