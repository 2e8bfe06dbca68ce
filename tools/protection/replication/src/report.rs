//! What monitoring knows about a replication set. All of this reads the volume, so it blocks while the LUN is unreachable.

use super::catalog::{point_of_manifest, read_state};
pub use super::register::registered;
use super::source_space::{MIN_FREE_PERCENT_WITHOUT_WARNING, SourceSpace};
use super::status::Status;
use super::store::Store;
use super::{defects, neighbors, regrouping, writers};
pub use crate::rules::primary::Role;
use crate::rules::primary::SetState;
use anyhow::{Context, Result};
use luna_client::escape::escaped;
use luna_client::local_time::{is_in_future, now_ms};
use serde::{Deserialize, Serialize};
use std::path::Path;

/// The state of a replication set on this site.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// The replica directory on this host.
    pub directory: String,
    /// The role of this site in the set.
    pub role: Role,
    /// The target, or the sending host.
    pub peer: Option<String>,
    /// The newest recovery point on the replica site.
    pub newest: Option<String>,
    /// The age of that recovery point.
    pub lag_seconds: Option<u64>,
    /// `None` without a schedule.
    pub interval_seconds: Option<u64>,
    /// How many this directory has.
    pub recovery_points: usize,
    /// Why the last attempt has failed. It is not escaped.
    pub error: Option<String>,
    /// The time since the set was created, or last changed its primary site.
    pub idle_seconds: u64,
    /// What is wrong apart from the lag.
    #[serde(default)]
    pub concerns: Concerns,
}

/// What can endanger a VM although its transfers succeed. The texts are not escaped.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Concerns {
    /// See [`Report::defects`].
    pub defects: Vec<String>,
    /// The paths of the disks that have left the set without an acknowledgment.
    pub departed: Vec<String>,
    /// An image is open for writing at the site that is not the primary one.
    pub has_writer_at_replica: bool,
    /// How far the clocks of the sites differ, or the newest recovery point lies in the future, if that is too far.
    pub clock_error_seconds: Option<u64>,
    /// The free space of the replica site, if it is nearly full.
    pub low_free_percent: Option<u64>,
    /// Other sets have taken over its disks, so nothing of this matters any more.
    pub is_regrouped: bool,
}

impl Concerns {
    fn find(store: &Store, state: &SetState, status: &Status) -> Result<Self> {
        let mut concerns = Self::default();
        let newest = status.manifest.as_ref();
        let free_percent = if state.role(&store.volume) == Role::Primary {
            concerns.defects.extend(newest.into_iter().flat_map(|manifest| defects::at_other_site(store, manifest, status)));
            concerns.departed.clone_from(&state.departed);
            concerns.has_writer_at_replica = status.target.as_ref().is_some_and(|site| site.has_writer);
            status.target.as_ref().map(|site| site.free_percent)
        } else {
            concerns.defects.extend(newest.into_iter().flat_map(|manifest| defects::at_this_site(store, manifest)));
            concerns.departed.extend(newest.into_iter().flat_map(|manifest| manifest.gaps.departed.clone()));
            concerns.has_writer_at_replica = writers::is_set_written(store, state, newest);
            // This reads all other sets, so it waits until the set would be reported.
            let is_overdue = |time_ms| status.interval_seconds.is_some_and(|interval| seconds_since(time_ms) / 2 >= interval);
            let suspect = newest.filter(|newest| concerns.has_writer_at_replica || is_overdue(newest.time_ms));
            concerns.is_regrouped = suspect.is_some_and(|newest| regrouping::is_regrouped(store, newest));
            Some(SourceSpace::of_replica(store)?.free_percent())
        };
        concerns.low_free_percent = free_percent.filter(|percent| *percent < MIN_FREE_PERCENT_WITHOUT_WARNING);
        let now_ms = now_ms();
        let future_ms = status.newest_time_ms.filter(|time_ms| is_in_future(*time_ms, now_ms));
        concerns.clock_error_seconds = future_ms.map(|time_ms| time_ms.abs_diff(now_ms) / 1000).or(status.clock_skew_seconds);
        Ok(concerns)
    }
}

/// Whole seconds since a time; 0 if it is in the future.
pub(super) fn seconds_since(time_ms: i64) -> u64 {
    now_ms().saturating_sub(time_ms).max(0).cast_unsigned() / 1000
}

impl Report {
    /// A sentence for everything that would keep the newest recovery point from starting at the replica site.
    pub fn defects(&self) -> Vec<String> {
        self.concerns.defects.clone()
    }

    /// Reads a replica directory. This blocks while the LUN is unreachable.
    pub fn read(directory: &Path) -> Result<Self> {
        let store = Store::open(directory)?;
        let state = read_state(&store, &[])?.with_context(|| format!("{} is not a replica directory", escaped(directory)))?;
        let role = state.role(&store.volume);
        let files = store.files()?;
        let status = neighbors::current_status(&store, role, &files)?;
        let concerns = Concerns::find(&store, &state, &status)?;
        Ok(Self {
            directory: store.path.to_string_lossy().into_owned(),
            role,
            peer: status.peer,
            newest: status.newest,
            lag_seconds: status.newest_time_ms.map(seconds_since),
            interval_seconds: status.interval_seconds,
            recovery_points: files.iter().filter_map(|(name, _)| point_of_manifest(name)).count(),
            error: status.error,
            idle_seconds: seconds_since(state.primary.since_ms),
            concerns,
        })
    }
}
