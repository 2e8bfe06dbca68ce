//! What a mount remembers about snapshot commands in progress.

use super::deadlist_counts::DeadlistCounts;
use crate::mount::file_identity::File;
use luna_format::Ino;
use parking_lot::Mutex;
use siphasher::sip::SipHasher13;
use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// The state of [`super::Snapshots`].
pub(crate) struct SnapshotState {
    pub(super) hand_overs: Mutex<HandOvers>,
    pub(super) deadlist_counts: Mutex<DeadlistCounts>,
    /// The members of group snapshots that are not complete yet.
    pub(super) announced: Mutex<Announced>,
    /// Rollbacks that are not in the event log yet, as pairs of image and snapshot.
    pub(super) rolled_back: Mutex<Vec<(Ino, Ino)>>,
    /// The secret key that authenticates tokens.
    pub(super) token_key: Mutex<TokenKey>,
}

impl Default for SnapshotState {
    fn default() -> Self {
        Self {
            hand_overs: Mutex::default(),
            deadlist_counts: Mutex::default(),
            announced: Mutex::default(),
            rolled_back: Mutex::default(),
            token_key: Mutex::new(TokenKey::random()),
        }
    }
}

/// What keeps tokens valid, even across a restart of the daemon.
#[derive(Clone, Copy, serde::Deserialize, serde::Serialize)]
pub(crate) struct TokenKey {
    secret: [u64; 2],
    /// How long the predecessors of this process have run.
    pub(super) clock_offset: Duration,
}

impl TokenKey {
    fn random() -> Self {
        let source = RandomState::new();
        Self { secret: [0, 1].map(|index| source.hash_one(index)), clock_offset: Duration::ZERO }
    }
}

impl BuildHasher for TokenKey {
    type Hasher = SipHasher13;

    fn build_hasher(&self) -> SipHasher13 {
        SipHasher13::new_with_keys(self.secret[0], self.secret[1])
    }
}

/// The incomplete group snapshots, by user ID and group number.
pub(super) type Announced = HashMap<(u32, u64), PendingGroup>;

pub(super) struct PendingGroup {
    /// When the first image was announced.
    pub(super) since: Duration,
    /// Each image with its future snapshot.
    pub(super) pairs: Vec<(File, File)>,
}

/// The deleted snapshots that are being handed over to their only child.
#[derive(Default)]
pub(super) struct HandOvers {
    pub(super) waiting: BTreeSet<Ino>,
    pub(super) running: BTreeSet<Ino>,
    pub(super) threads: usize,
}

impl HandOvers {
    /// Takes the next snapshot for a worker thread. After `None`, the thread must exit.
    pub(super) fn begin(&mut self) -> Option<Ino> {
        let next = self.waiting.pop_first();
        self.running.extend(next);
        self.threads -= usize::from(next.is_none());
        next
    }
}
