//! Busy-polls `/dev/fuse` for a moment before the thread sleeps in a read of it.
//!
//! Waking a sleeping thread takes an interrupt to its core, and costs more than handling most requests. A program that sends one request
//! after another (a guest at depth 1, `stat` after `lookup`) sends the next one within microseconds. So the thread polls that long, and
//! yields its core between two polls. Invariant: this reads nothing, takes at most [`POLL_TIME`], and polls only while that succeeds often.

use std::cell::RefCell;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use crate::polling::{AdaptivePoll, is_readable};

const POLL_TIME: Duration = Duration::from_micros(30);
/// Calls without polling after too many failures.
const PAUSE: i32 = 32;

/// Returns when `fd` is readable, after 30 us at the latest.
pub fn poll_briefly(fd: BorrowedFd<'_>) {
    thread_local! {
        static POLLING: RefCell<AdaptivePoll> = const { RefCell::new(AdaptivePoll::new(PAUSE)) };
    }
    POLLING.with_borrow_mut(|polling| polling.poll(POLL_TIME, || is_readable(fd).then_some(())));
}
