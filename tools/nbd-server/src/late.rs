//! Delayed replies, so that a local file behaves like a distant LUN (`luna serve --delay`).
//!
//! A request takes effect when it arrives; only its reply is delayed. Each reply has its own time, so a slow one does not delay the next
//! ones, and the delays of many requests overlap.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// With so many bytes of waiting replies, a connection accepts no more requests.
const LIMIT: usize = 256 << 20;

/// The delayed replies of one connection.
pub(crate) struct DelayedReplies {
    delay: Duration,
    flush_delay: Duration,
    /// By due time, then by order of arrival.
    waiting: BTreeMap<(Instant, u64), Box<[u8]>>,
    added: u64,
    bytes: usize,
}

impl DelayedReplies {
    pub(crate) fn new(delay: Duration, flush_delay: Duration) -> Self {
        Self { delay, flush_delay, waiting: BTreeMap::new(), added: 0, bytes: 0 }
    }

    pub(crate) fn delays(&self) -> bool {
        !self.delay.is_zero() || !self.flush_delay.is_zero()
    }

    pub(crate) fn has_room(&self) -> bool {
        self.bytes < LIMIT
    }

    /// Stores the reply to a request that was done at `now`. `flushes`: it was a flush or a forced write.
    pub(crate) fn add(&mut self, now: Instant, flushes: bool, reply: &[u8]) {
        self.added += 1;
        self.bytes += reply.len();
        let due = now + if flushes { self.flush_delay } else { self.delay };
        self.waiting.insert((due, self.added), reply.into());
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.waiting.first_key_value().map(|((due, _), _)| *due)
    }

    /// Removes all replies that are due at `now` and returns their bytes.
    pub(crate) fn take_due(&mut self, now: Instant) -> Vec<u8> {
        let mut replies = Vec::new();
        while self.next_due().is_some_and(|due| due <= now) {
            let Some((_, reply)) = self.waiting.pop_first() else { break };
            replies.extend_from_slice(&reply);
        }
        self.bytes -= replies.len();
        replies
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_overlap() {
        let (request, flush) = (Duration::from_millis(1), Duration::from_millis(5));
        let (start, mut late) = (Instant::now(), DelayedReplies::new(request, flush));
        late.add(start, true, b"f");
        for reply in [b"a", b"b", b"c"] {
            late.add(start, false, reply);
        }
        assert_eq!(late.next_due(), Some(start + request));
        assert_eq!(late.take_due(start), b"");
        assert_eq!(late.take_due(start + request), b"abc", "the delays overlap, and the slow flush delays no other reply");
        assert_eq!(late.take_due(start + flush), b"f");
        assert_eq!((late.next_due(), late.bytes), (None, 0));
    }
}
