//! Replaces a broken connection in a background thread, so that no receiver waits for an unreachable server.
//!
//! Invariant: the new connection is taken only when it is known whether writes may be sent again. Otherwise a paused host could send a
//! write that is already out of date.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use super::reconnect::Target;
use crate::Result;
use crate::stream::Stream;

/// A running attempt to reconnect.
pub(crate) struct Redial {
    result: Arc<Mutex<Option<Result<Stream>>>>,
}

impl Redial {
    /// Starts the thread. `broke_at`: when the first connection broke since the last reply; `error`: why the newest one broke.
    pub(crate) fn start(target: &Arc<Target>, broke_at: &mut Option<Instant>, error: io::Error) -> Self {
        let result = Arc::<Mutex<Option<Result<Stream>>>>::default();
        let target = Arc::clone(target);
        let slot = Arc::clone(&result);
        let mut first = *broke_at;
        broke_at.get_or_insert_with(Instant::now);
        let job = move || {
            let fresh = target.replace_connection(&mut first, &error);
            *slot.lock() = Some(fresh);
        };
        if let Err(error) = std::thread::Builder::new().name("luna-redial".into()).spawn(job) {
            *result.lock() = Some(Err(crate::LunError::io("connect", 0, error)));
        }
        Self { result }
    }

    /// Returns the new connection or the error, and whether writes may be sent again. `None`: still connecting, or there are writes and
    /// it is not known yet whether they may be sent again.
    pub(crate) fn try_finish(&self, target: &Target, has_writes: impl FnOnce() -> bool) -> Option<(Result<Stream>, bool)> {
        let mut result = self.result.lock();
        let may_write = match &*result {
            None => return None,
            Some(Err(_)) => false,
            Some(Ok(_)) => !has_writes() || target.may_resend_now()?,
        };
        result.take().map(|fresh| (fresh, may_write))
    }
}
