//! Collects what has happened to disk images on this host, for its log and for `luna events`.
//!
//! Invariants:
//! - Adding an event does no I/O and uses bounded memory, because it happens under the metadata mutex.
//! - The membership log is a small ring that also holds the history of the hosts. So only a few images per hour are reported by name, and
//!   further deletions as a count.

use luna_format::retained::Cause;
use parking_lot::Mutex;
use std::time::Duration;

/// Events that wait for [`ImageEvents::take_reports`]. Further deletions are only counted.
const MAX_QUEUED: usize = 4096;
/// Deletions that are reported by name after a quiet period. This covers the images of a large VM.
const MAX_NAMED_DELETIONS: u32 = 12;
/// The same for retained images that were freed early.
const MAX_NAMED_EVICTIONS: u32 = 3;
/// The same for errors of defragmentation.
const MAX_NAMED_FAILURES: u32 = 3;
/// One more image may be named after this time. It is also the shortest time between two counts.
const INTERVAL: Duration = Duration::from_mins(15);
/// A count is reported once no image was deleted for this long, so that one `rm -r` results in one count.
const QUIET: Duration = Duration::from_secs(2);

/// Something that has happened to disk images. Paths are below the root of the volume, with control characters escaped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImageEvent {
    /// An image has lost its last name or its content.
    Deleted {
        /// Where it was.
        path: String,
        /// Its size.
        bytes: u64,
        /// How it was lost.
        cause: Cause,
    },
    /// Defragmentation has met an error.
    DefragFailed {
        /// The image.
        path: String,
        /// The first byte of the MiB that it could not move.
        offset: u64,
        /// The error.
        reason: String,
    },
    /// This many further images were deleted.
    MoreDeleted(u64),
    /// A retained image was freed before it expired, because its space was needed.
    FreedEarly {
        /// Where it was.
        path: String,
    },
}

/// A token bucket that gains one token per [`INTERVAL`].
#[derive(Debug, Default)]
struct Allowance {
    /// When the bucket will be full again.
    full_at: Duration,
}

impl Allowance {
    fn take(&mut self, capacity: u32, now: Duration) -> bool {
        let full_at = self.full_at.max(now) + INTERVAL;
        let is_allowed = full_at <= now + INTERVAL * capacity;
        if is_allowed {
            self.full_at = full_at;
        }
        is_allowed
    }
}

#[derive(Debug, Default)]
struct State {
    queued: Vec<ImageEvent>,
    unnamed_deletions: u64,
    last_deletion: Duration,
    deletions: Allowance,
    evictions: Allowance,
    failures: Allowance,
    counts: Allowance,
}

/// The events of one mount.
#[derive(Debug, Default)]
pub(crate) struct ImageEvents(Mutex<State>);

impl ImageEvents {
    pub(crate) fn push(&self, event: ImageEvent) {
        let mut state = self.0.lock();
        if state.queued.len() < MAX_QUEUED {
            state.queued.push(event);
        } else if matches!(event, ImageEvent::Deleted { .. }) {
            state.unnamed_deletions += 1;
        }
    }

    /// Logs the new events, and returns those for the membership log. `now` is monotonic. `is_last`: the mount is ending.
    pub(crate) fn take_reports(&self, now: Duration, is_last: bool) -> Vec<ImageEvent> {
        let mut events = std::mem::take(&mut self.0.lock().queued);
        events.iter().for_each(log);
        let mut state = self.0.lock();
        events.retain(|event| {
            if matches!(event, ImageEvent::DefragFailed { .. }) {
                return state.failures.take(MAX_NAMED_FAILURES, now);
            }
            if !matches!(event, ImageEvent::Deleted { .. }) {
                return state.evictions.take(MAX_NAMED_EVICTIONS, now);
            }
            let is_named = state.deletions.take(MAX_NAMED_DELETIONS, now);
            state.unnamed_deletions += u64::from(!is_named);
            state.last_deletion = now;
            is_named
        });
        if state.unnamed_deletions > 0 && (is_last || now >= state.last_deletion + QUIET && state.counts.take(1, now)) {
            events.push(ImageEvent::MoreDeleted(std::mem::take(&mut state.unnamed_deletions)));
        }
        events
    }
}

fn log(event: &ImageEvent) {
    match event {
        ImageEvent::Deleted { path, bytes, cause } => tracing::info!(path, bytes, "a disk image was {}", cause.verb()),
        ImageEvent::FreedEarly { path } => tracing::info!(path, "a retained image was freed early, because its space was needed"),
        ImageEvent::DefragFailed { path, offset, reason } => tracing::warn!(path, offset, reason, "cannot defragment a part of an image"),
        ImageEvent::MoreDeleted(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delete(events: &ImageEvents, count: usize) {
        for n in 0..count {
            events.push(ImageEvent::Deleted { path: n.to_string(), bytes: 1, cause: Cause::Deleted });
        }
    }

    #[test]
    fn a_mass_deletion_takes_few_records_and_every_image_is_counted() {
        let events = ImageEvents::default();
        delete(&events, 10_000);
        assert_eq!(events.take_reports(Duration::ZERO, false).len(), 12);
        assert_eq!(events.take_reports(QUIET, false), [ImageEvent::MoreDeleted(9988)]);
        delete(&events, 5);
        assert_eq!(events.take_reports(QUIET * 2, false), []);
        assert_eq!(events.take_reports(QUIET * 4, false), []);
        assert_eq!(events.take_reports(QUIET * 4, true), [ImageEvent::MoreDeleted(5)]);
        delete(&events, 12);
        assert_eq!(events.take_reports(INTERVAL * 12, false).len(), 12, "the allowance has not come back");
    }
}
