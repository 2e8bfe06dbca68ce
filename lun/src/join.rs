//! Requests that are sent in several parts.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::space::join_errors;
use crate::{LunError, Result, WriteDone};

struct State {
    left: usize,
    error: Option<LunError>,
    done: Option<WriteDone>,
}

/// Completes a request when all its parts are complete.
///
/// If parts were called back while they waited for space, the error has the data of all these parts, and only of these. Any other error comes first.
pub struct Join(Mutex<State>);

impl Join {
    /// Calls `done` when each of so many parts has ended.
    pub fn new(parts: usize, done: impl FnOnce(Result<()>) + Send + 'static) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State { left: parts, error: None, done: Some(Box::new(done)) })))
    }

    /// For the part that begins at byte `start` of the request.
    pub fn part(self: &Arc<Self>, start: usize) -> WriteDone {
        let me = Arc::clone(self);
        Box::new(move |result| me.end(start, result))
    }

    fn end(&self, start: usize, result: Result<()>) {
        let mut now = self.0.lock();
        if let Err(error) = result {
            now.error = Some(join_errors(now.error.take(), start, error));
        }
        now.left -= 1;
        if now.left > 0 {
            return;
        }
        let error = now.error.take();
        let done = now.done.take();
        drop(now);
        if let Some(done) = done {
            done(error.map_or(Ok(()), Err));
        }
    }
}
