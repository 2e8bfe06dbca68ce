//! `status.json`: the result of a set's last round. Replication stays correct without it.

use super::store::{StateLock, Store};
use crate::rules::manifest::Manifest;
use crate::rules::message::Site;
use anyhow::Result;
use luna_client::local_time::now_ms;
use serde::{Deserialize, Serialize};

/// A message that tells the time may have waited for a slow login or a lock.
const MAX_CLOCK_SKEW_SECONDS: u64 = 300;
const STATUS_FILE: &str = "status.json";
const MAX_STATUS_BYTES: usize = 512 << 10;

/// The content of `status.json`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Status {
    pub peer: Option<String>,
    pub interval_seconds: Option<u64>,
    /// The newest recovery point on the replica site.
    pub newest: Option<String>,
    pub newest_time_ms: Option<i64>,
    /// Why the last attempt has failed.
    pub error: Option<String>,
    /// The difference between the clocks of the sites, if it is too large.
    pub clock_skew_seconds: Option<u64>,
    /// On the replica site: the retention, in case `set.json` is lost.
    pub keep_days: Option<u32>,
    /// That of the newest recovery point. The primary site stores it here, because it may have to delete the recovery point.
    pub manifest: Option<Manifest>,
    /// On the primary site: when the transfer of the newest recovery point ended.
    pub delivered_ms: Option<i64>,
    /// On the primary site: when the other site has last accepted it as that.
    pub accepted_ms: Option<i64>,
    /// On the primary site: the administrator has ended the replication since.
    pub has_ended: bool,
    /// On the primary site: what the receiver has said about its site.
    pub target: Option<Site>,
    /// On the primary site: which needs of the manifest the receiver has said that it lacks.
    pub lacking: Option<Vec<String>>,
}

impl Status {
    /// When the other site has last confirmed that this is the primary one.
    pub(super) fn last_word_ms(&self) -> Option<i64> {
        self.accepted_ms.max(self.delivered_ms)
    }

    pub(super) fn read(store: &Store) -> Result<Self> {
        Ok(store.read(STATUS_FILE, MAX_STATUS_BYTES)?.and_then(|(bytes, _)| serde_json::from_slice(&bytes).ok()).unwrap_or_default())
    }
}

impl StateLock<'_> {
    /// Only a target that has recovery points counts, because any other may be the wrong one. The time grows even if the clock was set back.
    pub(super) fn note_acceptance(&self) -> Result<()> {
        self.update_status(|status| status.accepted_ms = Some(status.last_word_ms().map_or(0, |last_ms| last_ms + 1).max(now_ms())))
    }

    pub(super) fn update_status(&self, change: impl FnOnce(&mut Status)) -> Result<()> {
        let before = Status::read(self.store)?;
        let mut status = before.clone();
        change(&mut status);
        if status == before { Ok(()) } else { self.store.write_json(STATUS_FILE, &status) }
    }
}

/// How far the clock of the other site, which it has just sent, is from this one's. `None` if they agree.
pub(super) fn clock_skew_seconds(peer_time_ms: i64) -> Option<u64> {
    Some(peer_time_ms.abs_diff(now_ms()) / 1000).filter(|seconds| *seconds > MAX_CLOCK_SKEW_SECONDS)
}
