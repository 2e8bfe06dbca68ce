//! What the sender tells its caller after each attempt.

use crate::list::RecoveryPoint;
use crate::upload::Counts;

/// The end of an attempt to send.
pub enum Event<'a> {
    /// The other site has stored a recovery point.
    Delivered(Delivered),
    /// The attempt has failed, and the next target is tried. A final error is returned instead.
    Failed(&'a anyhow::Error),
}

/// A finished transfer.
pub struct Delivered {
    /// What the other site can now restore.
    pub point: RecoveryPoint,
    /// What had changed, and what had to be repaired.
    pub counts: Counts,
    /// The traffic on the link, including the protocol's own.
    pub sent_bytes: u64,
    /// An earlier attempt had taken the recovery point.
    pub is_resumed: bool,
    /// All data was compared with the other site.
    pub is_checked: bool,
}
