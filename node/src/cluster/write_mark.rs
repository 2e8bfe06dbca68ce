//! Tells a rollback whether the successor before it has died with a write in flight.
//!
//! The kernel completes all I/O of a process before it is reaped, but an NBD server may execute a write at any later time. A late heartbeat
//! or log record is harmless. A late Paxos register, journal header or replay is not.
//!
//! Invariant: the length of the shared file is the number of such writes that have begun and not succeeded.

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
        self.add(1);
        write().inspect(|_| self.add(-1))
    }

    fn add(&self, change: i64) {
        if let Some(file) = &*self.0.lock() {
            let counted = file.metadata().and_then(|about| file.set_len(about.len().saturating_add_signed(change)));
            assert!(counted.is_ok(), "cannot record a write for a rollback: {counted:?}");
        }
    }
}
