//! Reasons for refusing a connection, with a counter for each, and a log that cannot be flooded.
//!
//! Invariant: every connection that is rejected, or closed because of invalid data, is counted under exactly one reason. For each reason
//! that an administrator should know about, at most one warning per minute is logged; everything is logged at level debug.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Interval between two warnings with the same reason.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);

/// Why a connection was refused or closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The first bytes do not belong to Luna's protocol.
    NotLuna,
    /// No common wire version.
    Version,
    /// The peer uses another volume.
    Volume,
    /// A handshake message was not made with the secret on the LUN, was changed on the way, or is a replayed older message.
    Secret,
    /// One side is not the slot and incarnation that the other side expects.
    Place,
    /// The peer claims to be an incarnation that has ended.
    Stale,
    /// The peer's key is not in the heartbeat of the slot and incarnation that it claims to be.
    Key,
    /// No heartbeat of the slot and incarnation that the peer claims to be was found in time.
    Unknown,
    /// The handshake took too long.
    Timeout,
    /// The peer closed the connection during the handshake.
    Closed,
    /// Too many handshakes in progress, in total or from one address.
    Busy,
    /// The last connections to this peer lost messages, so none is made for a while.
    Stalled,
    /// A record cannot be decrypted: its bytes were changed on the way.
    Damaged,
    /// A record is authentic, but does not contain a valid frame, or the frame is too long.
    Malformed,
}

/// For each reason: its name in `luna status --json`, and whether to log a warning.
const REASONS: [(Reason, &str, bool); 14] = [
    (Reason::NotLuna, "not_luna", true),
    (Reason::Version, "version", true),
    (Reason::Volume, "volume", true),
    (Reason::Secret, "secret", true),
    (Reason::Place, "place", false),
    (Reason::Stale, "stale", false),
    (Reason::Key, "key", true),
    (Reason::Unknown, "unknown", false),
    (Reason::Timeout, "timeout", false),
    (Reason::Closed, "closed", false),
    (Reason::Busy, "busy", true),
    (Reason::Stalled, "stalled", false),
    (Reason::Damaged, "damaged", true),
    (Reason::Malformed, "malformed", true),
];

/// The error for a refused connection.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct Refused {
    /// The category, for the counters.
    pub reason: Reason,
    /// One line with the details.
    pub text: String,
}

impl Refused {
    /// An error with these details.
    pub fn new(reason: Reason, text: impl Into<String>) -> Self {
        Self { reason, text: text.into() }
    }

    /// Converts it to an I/O error, for implementations of `Read`. [`From`] converts it back.
    pub fn into_io(self) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, self)
    }
}

impl From<io::Error> for Refused {
    fn from(e: io::Error) -> Self {
        match e.downcast::<Self>() {
            Ok(r) => r,
            Err(e) => {
                let reason = match e.kind() {
                    io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => Reason::Timeout,
                    io::ErrorKind::InvalidData => Reason::Malformed,
                    _ => Reason::Closed,
                };
                Self::new(reason, e.to_string())
            }
        }
    }
}

/// Counts refused connections by reason.
#[derive(Debug, Default)]
pub struct Refusals {
    counts: [AtomicU64; REASONS.len()],
    warned: Mutex<[Option<Instant>; REASONS.len()]>,
}

impl Refusals {
    /// Counts and logs a refused connection from `peer`.
    pub fn note(&self, r: &Refused, peer: &dyn fmt::Display) {
        let Some(i) = REASONS.iter().position(|x| x.0 == r.reason) else { return };
        let (_, name, needs_warning) = REASONS[i];
        let count = self.counts[i].fetch_add(1, Ordering::Relaxed) + 1;
        tracing::debug!(reason = name, count, %peer, what = %r, "connection refused");
        if needs_warning {
            let mut warned = self.warned.lock();
            if warned[i].is_none_or(|t| t.elapsed() >= WARNING_INTERVAL) {
                warned[i] = Some(Instant::now());
                tracing::warn!(reason = name, count, %peer, what = %r, "connection refused; further ones within a minute are only counted");
            }
        }
    }

    /// Number of connections refused for this reason.
    pub fn of(&self, reason: Reason) -> u64 {
        REASONS.iter().position(|x| x.0 == reason).map_or(0, |i| self.counts[i].load(Ordering::Relaxed))
    }

    /// Number of all refused connections.
    pub fn total(&self) -> u64 {
        self.counts.iter().map(|c| c.load(Ordering::Relaxed)).sum()
    }

    /// Name and number of each reason that has occurred, for status.
    pub fn by_name(&self) -> BTreeMap<&'static str, u64> {
        let each = REASONS.iter().zip(&self.counts).map(|(r, c)| (r.1, c.load(Ordering::Relaxed)));
        each.filter(|(_, n)| *n > 0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_survive_io_errors_and_are_counted() {
        let r = Refused::from(Refused::new(Reason::Damaged, "bits").into_io());
        assert_eq!((r.reason, r.text.as_str()), (Reason::Damaged, "bits"));
        assert_eq!(Refused::from(io::Error::from(io::ErrorKind::TimedOut)).reason, Reason::Timeout);
        assert_eq!(Refused::from(io::Error::from(io::ErrorKind::UnexpectedEof)).reason, Reason::Closed);
        let counts = Refusals::default();
        (0..3).for_each(|_| counts.note(&r, &"a peer"));
        assert_eq!((counts.of(Reason::Damaged), counts.total()), (3, 3));
        assert_eq!(counts.by_name(), BTreeMap::from([("damaged", 3)]));
    }
}
