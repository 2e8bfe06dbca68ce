//! What is known about the replication sets of a volume, and the rule that says which of them need attention.
//!
//! Invariant: the verdict of `luna status` and the alert rules both follow [`Set::health`], so they cannot disagree.

use luna_client::escape::escaped;
use luna_replication::report::{Concerns, Report, Role};
use serde::{Deserialize, Serialize, Serializer};
use std::cmp::Reverse;
use std::path::PathBuf;

/// A set is late when its lag exceeds this many intervals plus [`GRACE_SECONDS`]. A healthy lag reaches one interval plus a transfer.
const MAX_LAG_INTERVALS: u64 = 3;
/// Covers the takeover of the job by another host, which would make a set with a short interval late.
const GRACE_SECONDS: u64 = 60;
/// A set without a schedule is expected once a day. The margin is for a nightly job that takes longer than usual.
const MAX_UNSCHEDULED_LAG_SECONDS: u64 = 30 * 3600;
/// A first copy that takes longer needs attention even without an error. Its sender may have been stopped, or never started after a failover.
const MAX_FIRST_COPY_SECONDS: u64 = 86_400;
/// Longer errors are cut in messages and labels. The JSON output has the whole text.
const MAX_ERROR_CHARS: usize = 300;

/// The state of one set. The numbers are the values of the metric `luna_replication_health`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum SetHealth {
    /// It is on time, and its VM could start at the replica site.
    Ok = 0,
    /// Its newest recovery point is several intervals old.
    Late = 1,
    /// Its first copy has failed or is overdue.
    NoFirstCopy = 2,
    /// The other site has taken over.
    Superseded = 3,
    /// Its files are damaged or inaccessible.
    Unreadable = 4,
    /// An image is open for writing at the replica site.
    SplitBrain = 5,
    /// The newest recovery point lacks something that its VM needs.
    Incomplete = 6,
    /// A disk has left the set, and nobody has acknowledged that.
    DiskDeparted = 7,
    /// The lag cannot be trusted, because a clock is wrong.
    WrongClock = 8,
    /// The replica site is nearly full.
    LowSpace = 9,
}

/// The result of reading one replica directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Reading {
    /// The time was up before the directory had been read.
    Unknown,
    /// The directory cannot be read, for this reason.
    Failed(String),
    /// The directory was read in time.
    Done(Box<Report>),
}

/// One replication set.
#[derive(Clone, Debug)]
pub struct Set {
    /// The replica directory relative to the root of the volume, as printable text. It is the same on all hosts, whatever their mount points.
    pub name: String,
    /// The replica directory on this host.
    pub directory: PathBuf,
    /// What was found in the directory.
    pub reading: Reading,
}

impl Set {
    /// `None` unless the directory was read successfully.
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

    /// Whether it is known to be unhealthy. A set that was not read in time is not.
    pub fn needs_attention(&self) -> bool {
        self.health().is_some_and(|health| health != SetHealth::Ok)
    }

    /// The role of this site, as JSON and metrics name it.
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
}

/// A set in the output of `luna status --json`.
#[derive(Serialize)]
struct SetJson<'a> {
    name: &'a str,
    directory: String,
    role: &'a str,
    #[serde(serialize_with = "health_or_unknown")]
    health: Option<SetHealth>,
    peer: Option<&'a str>,
    newest: Option<&'a str>,
    lag_seconds: Option<u64>,
    interval_seconds: Option<u64>,
    recovery_points: Option<usize>,
    idle_seconds: Option<u64>,
    error: Option<&'a str>,
    defects: &'a [String],
    departed: &'a [String],
}

fn health_or_unknown<S: Serializer>(health: &Option<SetHealth>, serializer: S) -> Result<S::Ok, S::Error> {
    match health {
        Some(health) => health.serialize(serializer),
        None => serializer.serialize_str("unknown"),
    }
}

impl Serialize for Set {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let report = self.report();
        let fields = SetJson {
            name: &self.name,
            directory: self.directory.display().to_string(),
            role: self.role(),
            health: self.health(),
            peer: report.and_then(|report| report.peer.as_deref()),
            newest: report.and_then(|report| report.newest.as_deref()),
            lag_seconds: report.and_then(|report| report.lag_seconds),
            interval_seconds: report.and_then(|report| report.interval_seconds),
            recovery_points: report.map(|report| report.recovery_points),
            idle_seconds: report.map(|report| report.idle_seconds),
            error: self.error(),
            defects: report.map_or(&[], |report| &report.concerns.defects),
            departed: report.map_or(&[], |report| &report.concerns.departed),
        };
        fields.serialize(serializer)
    }
}

fn judge(report: &Report) -> SetHealth {
    if matches!(report.role, Role::Superseded) {
        return SetHealth::Superseded;
    }
    let max_lag = report.interval_seconds.map(|interval| interval.saturating_mul(MAX_LAG_INTERVALS).saturating_add(GRACE_SECONDS));
    let is_first_copy_overdue = report.idle_seconds > max_lag.unwrap_or(0).max(MAX_FIRST_COPY_SECONDS);
    let concerns = &report.concerns;
    match report.lag_seconds {
        _ if concerns.is_regrouped => SetHealth::Ok,
        _ if concerns.has_writer_at_replica => SetHealth::SplitBrain,
        Some(lag) if lag > max_lag.unwrap_or(MAX_UNSCHEDULED_LAG_SECONDS) => SetHealth::Late,
        None if report.error.is_some() || is_first_copy_overdue => SetHealth::NoFirstCopy,
        _ if !concerns.defects.is_empty() => SetHealth::Incomplete,
        _ if !concerns.departed.is_empty() => SetHealth::DiskDeparted,
        _ if concerns.clock_error_seconds.is_some() => SetHealth::WrongClock,
        _ if concerns.low_free_percent.is_some() => SetHealth::LowSpace,
        _ => SetHealth::Ok,
    }
}

/// The replication sets of a volume. The default is a volume without replication.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Replication {
    /// Those that need attention come first, then those that are unknown, and within each group the largest lag.
    pub sets: Vec<Set>,
    /// Why sets are missing or unknown. `None` if all were read.
    pub unknown: Option<String>,
    /// The volume has answered, but with an error instead of the list of sets.
    #[serde(skip)]
    pub has_listing_failed: bool,
}

impl Replication {
    /// Sorts the sets by urgency.
    pub fn new(mut sets: Vec<Set>, unknown: Option<String>) -> Self {
        sets.sort_by_cached_key(|set| {
            (!set.needs_attention(), set.health().is_some(), Reverse(set.unprotected_seconds()), set.name.clone())
        });
        Self { sets, unknown, has_listing_failed: false }
    }

    /// A volume whose sets cannot even be listed.
    pub fn unknown(why: impl Into<String>) -> Self {
        Self::new(Vec::new(), Some(why.into()))
    }

    /// Whether the volume is known to have no replication.
    pub fn is_unused(&self) -> bool {
        self.sets.is_empty() && self.unknown.is_none()
    }
}

/// For tests, including those of the crates that present sets.
#[doc(hidden)]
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
            concerns: Concerns::default(),
        };
        change(&mut report);
        Self { name: escaped(name), directory, reading: Reading::Done(Box::new(report)) }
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
            Self::sample("twice", |report| report.concerns.has_writer_at_replica = true),
            Self::sample("partial", |report| report.concerns.defects = vec!["the recovery point has no disk image".into()]),
            Self::sample("reduced", |report| report.concerns.departed = vec!["images/100/data.raw".into()]),
            Self::sample("skewed", |report| report.concerns.clock_error_seconds = Some(7200)),
            Self::sample("tight", |report| report.concerns.low_free_percent = Some(7)),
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
            (Some(108_000), None, 0, true, SetHealth::Ok),
            (Some(108_001), None, 0, false, SetHealth::Late),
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
            assert_eq!(set.health(), Some(expected), "{}", serde_json::json!(set));
        }
    }

    #[test]
    fn a_long_error_is_cut_between_characters() {
        let set = Set::sample("a", |report| report.error = Some(format!("\x1b{}", "é".repeat(100_000))));
        assert_eq!(set.short_error(), Some(format!("\\u{{1b}}{}...", "é".repeat(MAX_ERROR_CHARS - 1))));
    }
}
