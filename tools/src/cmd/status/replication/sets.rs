//! What is known about the replication sets of a volume, and the rule that says which of them need attention.
//!
//! Invariant: the verdict of `luna status` and the alert rules both follow [`Set::health`], so they cannot disagree.

use crate::cmd::replication::report::{Report, Role};
use crate::escape::escaped;
use serde::Serialize;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::path::PathBuf;

/// A set is late when its lag exceeds this many intervals plus [`GRACE_SECONDS`]. A healthy lag reaches one interval plus a transfer.
const MAX_LAG_INTERVALS: u64 = 3;
/// Covers the takeover of the service by another host, which would make a set with a short interval late.
const GRACE_SECONDS: u64 = 60;
/// A first copy that takes longer needs attention even without an error. Its sender may have been stopped, or never started after a failover.
const MAX_FIRST_COPY_SECONDS: u64 = 86_400;
/// Longer errors are cut in messages and labels. The JSON output has the whole text.
const MAX_ERROR_CHARS: usize = 300;

/// The state of one set. The numbers are the values of the metric `luna_replication_health`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum SetHealth {
    Ok = 0,
    Late = 1,
    NoFirstCopy = 2,
    Superseded = 3,
    Unreadable = 4,
}

/// The result of reading one replica directory.
#[derive(Clone, Debug)]
pub enum Reading {
    /// The time was up before the directory had been read.
    Unknown,
    Failed(String),
    Done(Report),
}

/// One replication set.
#[derive(Clone, Debug)]
pub struct Set {
    /// The replica directory relative to the root of the volume, as printable text. It is the same on all hosts, whatever their mount points.
    pub name: String,
    /// The replica directory on this host.
    pub directory: PathBuf,
    pub reading: Reading,
}

impl Set {
    pub fn report(&self) -> Option<&Report> {
        if let Reading::Done(report) = &self.reading { Some(report) } else { None }
    }

    /// `None` if the set was not read in time.
    pub fn health(&self) -> Option<SetHealth> {
        match &self.reading {
            Reading::Unknown => None,
            Reading::Failed(_) => Some(SetHealth::Unreadable),
            Reading::Done(report) => Some(judge(report)),
        }
    }

    pub fn needs_attention(&self) -> bool {
        self.health().is_some_and(|health| health != SetHealth::Ok)
    }

    pub fn role(&self) -> &'static str {
        match self.report().map(|report| &report.role) {
            Some(Role::Primary) => "primary",
            Some(Role::Replica) => "replica",
            Some(Role::Superseded) => "superseded",
            None => "unknown",
        }
    }

    /// The lag, or for a set without a recovery point the time that it has been waiting for one. Either grows while nothing is sent.
    pub fn unprotected_seconds(&self) -> Option<u64> {
        self.report().map(|report| report.lag_seconds.unwrap_or(report.idle_seconds))
    }

    fn error(&self) -> Option<&str> {
        match &self.reading {
            Reading::Unknown => None,
            Reading::Failed(error) => Some(error),
            Reading::Done(report) => report.error.as_deref(),
        }
    }

    /// The last error as one printable line of limited length.
    pub fn short_error(&self) -> Option<String> {
        let error = self.error()?;
        let end = error.char_indices().nth(MAX_ERROR_CHARS).map(|(end, _)| end);
        Some(end.map_or_else(|| escaped(error), |end| format!("{}...", escaped(&error[..end]))))
    }

    fn to_json(&self) -> Value {
        let report = self.report();
        json!({
            "name": self.name,
            "directory": self.directory.display().to_string(),
            "role": self.role(),
            "health": self.health().map_or(json!("unknown"), |health| json!(health)),
            "peer": report.and_then(|report| report.peer.as_ref()),
            "newest": report.and_then(|report| report.newest.as_ref()),
            "lag_seconds": report.and_then(|report| report.lag_seconds),
            "interval_seconds": report.and_then(|report| report.interval_seconds),
            "recovery_points": report.map(|report| report.recovery_points),
            "idle_seconds": report.map(|report| report.idle_seconds),
            "error": self.error(),
        })
    }
}

fn judge(report: &Report) -> SetHealth {
    if matches!(report.role, Role::Superseded) {
        return SetHealth::Superseded;
    }
    let max_lag = report.interval_seconds.map(|interval| interval.saturating_mul(MAX_LAG_INTERVALS).saturating_add(GRACE_SECONDS));
    let is_first_copy_overdue = report.idle_seconds > max_lag.unwrap_or(0).max(MAX_FIRST_COPY_SECONDS);
    match report.lag_seconds {
        Some(lag) if max_lag.is_some_and(|max_lag| lag > max_lag) => SetHealth::Late,
        None if report.error.is_some() || is_first_copy_overdue => SetHealth::NoFirstCopy,
        _ => SetHealth::Ok,
    }
}

/// The replication sets of a volume. The default is a volume without replication.
#[derive(Clone, Debug, Default)]
pub struct Replication {
    /// Those that need attention come first, then those that are unknown, and within each group the largest lag.
    pub sets: Vec<Set>,
    /// Why sets are missing or unknown. `None` if all were read.
    pub unknown: Option<String>,
}

impl Replication {
    pub fn new(mut sets: Vec<Set>, unknown: Option<String>) -> Self {
        sets.sort_by_cached_key(|set| {
            (!set.needs_attention(), set.health().is_some(), Reverse(set.unprotected_seconds()), set.name.clone())
        });
        Self { sets, unknown }
    }

    pub fn unknown(why: impl Into<String>) -> Self {
        Self::new(Vec::new(), Some(why.into()))
    }

    /// Whether the volume is known to have no replication.
    pub fn is_unused(&self) -> bool {
        self.sets.is_empty() && self.unknown.is_none()
    }

    /// The key `replication` of `luna status --json`. `None` for a volume without replication.
    pub fn to_json(&self) -> Option<Value> {
        let sets: Vec<Value> = self.sets.iter().map(Set::to_json).collect();
        (!self.is_unused()).then(|| json!({ "unknown": self.unknown, "sets": sets }))
    }
}

#[cfg(test)]
impl Set {
    /// A healthy set on a primary site, with these changes.
    pub fn sample(name: &str, change: impl FnOnce(&mut Report)) -> Self {
        let directory = std::path::Path::new("/srv/vms").join(name);
        let mut report = Report {
            directory: directory.display().to_string(),
            role: Role::Primary,
            peer: Some("dr:/srv/vms/replica".into()),
            newest: Some("20261222T101500Z-9f1c22ab".into()),
            lag_seconds: Some(12),
            interval_seconds: Some(900),
            recovery_points: 1,
            error: None,
            idle_seconds: 3600,
        };
        change(&mut report);
        Self { name: escaped(name), directory, reading: Reading::Done(report) }
    }

    /// One set in each state.
    pub fn samples() -> Vec<Self> {
        let unread = |name: &str, reading| Self { reading, ..Self::sample(name, |_| {}) };
        let never_copied = |report: &mut Report| {
            report.lag_seconds = None;
            report.error = Some("no route to host".into());
        };
        vec![
            Self::sample("ok", |report| report.role = Role::Replica),
            Self::sample("late", |report| report.lag_seconds = Some(7200)),
            Self::sample("new", never_copied),
            Self::sample("old", |report| report.role = Role::Superseded),
            unread("damaged", Reading::Failed("set.json is invalid".into())),
            unread("slow", Reading::Unknown),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_is_late_after_three_intervals_and_a_minute() {
        for (lag, interval, idle, has_error, expected) in [
            (Some(2760), Some(900), 0, true, SetHealth::Ok),
            (Some(2761), Some(900), 0, false, SetHealth::Late),
            (Some(u64::MAX), None, 0, true, SetHealth::Ok),
            (Some(u64::MAX), Some(u64::MAX), 0, false, SetHealth::Ok),
            (None, Some(5), 86_400, false, SetHealth::Ok),
            (None, Some(5), 86_401, false, SetHealth::NoFirstCopy),
            (None, None, 86_401, false, SetHealth::NoFirstCopy),
            (None, None, 0, true, SetHealth::NoFirstCopy),
        ] {
            let set = Set::sample("a", |report| {
                report.lag_seconds = lag;
                report.interval_seconds = interval;
                report.idle_seconds = idle;
                report.error = has_error.then(String::new);
            });
            assert_eq!(set.health(), Some(expected), "{}", set.to_json());
        }
    }

    #[test]
    fn a_long_error_is_cut_between_characters() {
        let set = Set::sample("a", |report| report.error = Some(format!("\x1b{}", "é".repeat(100_000))));
        assert_eq!(set.short_error(), Some(format!("\\u{{1b}}{}...", "é".repeat(MAX_ERROR_CHARS - 1))));
    }
}
