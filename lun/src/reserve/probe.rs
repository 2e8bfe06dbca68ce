//! Single steps of a registration, for `luna certify`: it must see what the LUN answers to each of them.

use super::Reservation;
use super::order::{PrCommand, PrOutcome};
use super::paths::SURVEY_TIME;
use std::path::{Path, PathBuf};

impl Reservation {
    /// Whether the LUN knows this path by `key`. If so, the LUN is reserved afterwards. `None`: the path has failed, or the LUN is not ready.
    pub fn is_registered_as(&self, path: &Path, key: u64) -> Option<bool> {
        match self.paths.run(path, PrCommand::Reserve(key)) {
            PrOutcome::Done => Some(true),
            PrOutcome::Conflict | PrOutcome::KeyNotFound => Some(false),
            PrOutcome::PathFailed(_) => None,
            // An unreserved LIO target refuses an unregistered path with the same status as a LUN that is not ready.
            PrOutcome::Refused(_) | PrOutcome::Unsupported(_) => {
                let survey = self.paths.survey(SURVEY_TIME);
                survey.reports.iter().any(|report| report.path == path && !report.lists(key)).then_some(false)
            }
        }
    }

    /// The paths that had this host's key when they last replied, including standby paths.
    pub fn registered_paths(&self) -> Vec<PathBuf> {
        self.known_paths.lock().with_key()
    }

    /// Whether this process has found the LUN reserved on purpose: a fenced host may still hold writes for it.
    pub fn was_kept(&self) -> bool {
        self.was_kept
    }

    /// Removes the key from one path, which is then like one that has appeared after the registration. [`Self::check`] repairs this.
    pub fn unregister_path(&self, path: &Path) -> bool {
        self.known_paths.lock().note_key_removed(path);
        self.paths.run(path, PrCommand::Unregister(self.key)) == PrOutcome::Done
    }
}
