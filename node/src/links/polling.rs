//! Polls for a moment before the network thread sleeps, while that pays.
//!
//! Waking a sleeping thread takes as long as handling a message. Polling avoids it if the next message arrives within microseconds, as the
//! answer of another host does, and if no other program needs the core.

use luna_sys::AdaptivePoll;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::task::yield_now;

/// Longest time to poll.
const POLL_TIME: Duration = Duration::from_micros(50);
/// Another program has used the core for this time, because this thread has yielded it. It could be milliseconds each time, so the next
/// waits do not poll.
const BUSY: Duration = Duration::from_micros(100);
const BUSY_PAUSE: i32 = 1000;

/// Polls `future`, if that has paid lately. `None`: not ready yet; the caller must wait for it.
pub(crate) async fn poll_briefly<F: Future>(polling: &mut AdaptivePoll, mut future: Pin<&mut F>) -> Option<F::Output> {
    if !polling.should_poll() {
        return None;
    }
    let until = Instant::now() + POLL_TIME;
    loop {
        if let Poll::Ready(value) = poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx))).await {
            polling.note_success();
            return Some(value);
        }
        // for the other connections
        yield_now().await;
        let yielded = Instant::now();
        std::thread::yield_now();
        let now = Instant::now();
        if now - yielded > BUSY {
            polling.pause_for(BUSY_PAUSE);
            return None;
        }
        if now >= until {
            polling.note_failure();
            return None;
        }
    }
}
