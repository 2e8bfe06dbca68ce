//! Logs the errors of background work, which has no caller to report them to. Most of it is retried every second, so repetitions are left out.

use crate::error::FsError;
use luna_format::Ino;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

const REPEAT_INTERVAL: Duration = Duration::from_mins(5);
/// The number of different failures that are logged within that interval.
const MAX_LOGGED: usize = 100;

/// When each failure was last logged, by message and inode.
#[derive(Debug, Default)]
pub(super) struct BackgroundErrors(Mutex<BTreeMap<(&'static str, Option<Ino>), Duration>>);

impl BackgroundErrors {
    /// Returns whether the error was logged. `now` is monotonic.
    pub(super) fn log(&self, message: &'static str, ino: Option<Ino>, error: &FsError, now: Duration) -> bool {
        // A withdrawal is reported where it happens, and the others only mean that the work is obsolete or comes too early.
        if matches!(error, FsError::Withdrawn(_) | FsError::Stale | FsError::SpaceComing | FsError::WouldBlock) {
            return false;
        }
        let mut logged = self.0.lock();
        logged.retain(|_, at| now.saturating_sub(*at) < REPEAT_INTERVAL);
        if logged.len() == MAX_LOGGED || logged.contains_key(&(message, ino)) {
            return false;
        }
        logged.insert((message, ino), now);
        drop(logged);
        tracing::warn!(ino, %error, "{message}");
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_error_is_logged_once_per_interval_and_image() {
        let errors = BackgroundErrors::default();
        let log = |ino, now| errors.log("cannot sweep", Some(ino), &FsError::Damaged { ino, what: "deadlist" }, now);
        assert!(log(1, Duration::ZERO) && log(2, Duration::ZERO));
        assert!(!log(1, REPEAT_INTERVAL / 2));
        assert!(log(1, REPEAT_INTERVAL));
    }
}
