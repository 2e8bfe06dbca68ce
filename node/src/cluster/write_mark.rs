//! Tells a rollback whether the successor before it has died with a write in flight.
//!
//! The kernel completes all I/O of a process before it is reaped, but an NBD server may execute a write at any later time. A late heartbeat
//! or log record is harmless. A late Paxos register, journal header or replay is not.
//!
//! Invariant: the length of the shared file is the number of such writes that have begun, and have neither succeeded nor been withheld.

use parking_lot::Mutex;
use std::fs::File;

/// Does nothing until it has a file.
#[derive(Default)]
pub(crate) struct WriteMark(Mutex<Option<File>>);

impl WriteMark {
    pub(crate) fn use_file(&self, file: Option<File>) {
        *self.0.lock() = file;
    }

    pub(crate) fn around<T, E>(&self, write: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        self.around_unless(write, |_| false)
    }

    /// An error for which `is_withheld` is true has left nothing in flight.
    pub(crate) fn around_unless<T, E>(&self, write: impl FnOnce() -> Result<T, E>, is_withheld: impl FnOnce(&E) -> bool) -> Result<T, E> {
        self.add(1);
        let result = write();
        if result.as_ref().err().is_none_or(is_withheld) {
            self.add(-1);
        }
        result
    }

    fn add(&self, change: i64) {
        if let Some(file) = &*self.0.lock() {
            let counted = file.metadata().and_then(|about| file.set_len(about.len().saturating_add_signed(change)));
            assert!(counted.is_ok(), "cannot record a write for a rollback: {counted:?}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_write_that_may_still_land_stays_marked() {
        let file = tempfile::tempfile().unwrap();
        let mark = WriteMark::default();
        mark.use_file(Some(file.try_clone().unwrap()));
        for (result, marked) in [(Ok(()), 0), (Err("withheld"), 0), (Err("timed out"), 1)] {
            assert_eq!(mark.around_unless(|| result, |error| *error == "withheld"), result);
            assert_eq!(file.metadata().unwrap().len(), marked, "{result:?}");
        }
    }
}
