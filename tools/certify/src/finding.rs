//! The list of checks, and the types for their results.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// The reason for skipping a check that does not apply to this kind of LUN. The table compares other hosts' findings with this text.
pub const ONLY_SAN: &str = "only for SCSI and NVMe disks";
/// The name of the figure that counts the fences of a check.
pub(crate) const FENCES: &str = "fences";

/// The result of a check, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Grade {
    /// The LUN behaves as Luna requires.
    Ok,
    /// Not tested.
    Skipped,
    /// A warning: no data was lost, but VMs may pause, run slowly, or depend on something that was not tested.
    Hurts,
    /// VMs can lose data.
    Unsafe,
}

impl Grade {
    /// The word in the text output. JSON has `hurts` instead of `warn`.
    pub fn word(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Skipped => "skipped",
            Self::Hurts => "warn",
            Self::Unsafe => "unsafe",
        }
    }
}

/// One check, which is one row of the table of results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Check {
    /// The group of checks.
    pub area: &'static str,
    /// The name never changes, because reports are compared by it.
    pub name: &'static str,
    /// What an `ok` result means for VMs.
    promise: &'static str,
}

macro_rules! checks {
    ($($area:literal: $($constant:ident $name:literal $promise:literal),*;)*) => {
        impl Check {
            $($(pub(crate) const $constant: Self = Self { area: $area, name: $name, promise: $promise };)*)*

            /// All checks, in the order of the table. `docs/fencing.md` describes each; a test compares the names.
            pub const ALL: &[Self] = &[$($(Self::$constant),*),*];
        }
    };
}

checks! {
    "identity":
        SAME_LUN "same-lun" "every host sees the same disk images",
        INITIATORS "initiators" "one host can be fenced without affecting the others",
        WHOLE_LUN "whole-lun" "the LUN can be reserved",
        PATHS "paths" "VMs survive a path failure",
        MULTIPATH "multipath" "a path failure pauses VMs only briefly",
        SECTORS "sectors" "large I/Os arrive intact",
        ADDRESSES "addresses" "the reported capacity is real",
        CACHE "cache" "if so, a power failure loses no flushed data";
    "reservations":
        REGISTRATION "registration" "the LUN can tell the hosts apart",
        SECOND_REGISTRATION "second-registration" "a host can remount the volume",
        KEY_LIST "key-list" "you can see which hosts may write",
        WRITE_EXCLUSIVE "write-exclusive" "only cluster members can write to disk images",
        NEW_PATH "new-path" "a path that was down at mount time can be used",
        FENCE "fence" "the VMs of a failed host can restart elsewhere",
        LATE_WRITES "late-writes" "a failed host does not overwrite newer data",
        STAYS_OUT "stays-out" "a fenced host that resumes can do no harm",
        CUT_OFF "cut-off" "a host that loses power does not stall the others",
        RESTART_KEYS "restart-keys" "a fenced host stays fenced after an array restart";
    "data":
        VISIBILITY "visibility" "a migrated VM reads back what it wrote",
        TORN_BLOCKS "torn-blocks" "harmless: Luna repeats a read that a concurrent write has torn",
        NEIGHBOURS "neighbours" "writes to adjacent sectors are all preserved",
        DISCARD "discard" "the array can reclaim the space of deleted images",
        ZEROES "zeroes" "new images expose no old data",
        ERRORS "errors" "a fenced host withdraws instead of waiting for a path",
        RESTART_DATA "restart-data" "flushed data survives an array restart";
    "time":
        LATENCY "latency" "each I/O takes this long, plus Luna's overhead",
        FLUSH "flush" "each flush by a guest takes this long",
        HEARTBEAT "heartbeat" "a busy array does not get a host evicted",
        PATH_FAILURE "path-failure" "VMs pause this long when a path fails";
    "limits":
        QUEUE_DEPTH "queue-depth" "all VMs on a host share this queue",
        BUSY "busy" "a busy array causes no I/O errors",
        REGISTRATIONS "registrations" "all these hosts can mount; ask the vendor for the limit";
}

/// The settings and mount options recommended for a LUN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Advice {
    /// The setting `lease`, or `None` if the default is suitable.
    pub lease_s: Option<u32>,
    /// The setting `failover`, or `None` if the default is suitable.
    pub failover_s: Option<u32>,
    /// The mount option `discard`.
    pub discard: bool,
    /// The LUN cannot fence, so a mount needs `fence_cmd` or `fence=watchdog`.
    pub needs_fence_option: bool,
    /// A mount needs `preempt_abort=no`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub avoids_abort: bool,
}

impl Advice {
    /// Combines two recommendations into one that satisfies both.
    pub fn and(self, other: Self) -> Self {
        Self {
            lease_s: self.lease_s.max(other.lease_s),
            failover_s: self.failover_s.max(other.failover_s),
            discard: self.discard || other.discard,
            needs_fence_option: self.needs_fence_option || other.needs_fence_option,
            avoids_abort: self.avoids_abort || other.avoids_abort,
        }
    }

    /// The arguments for `luna tune`.
    pub fn settings(&self) -> Vec<String> {
        let both = [("lease", self.lease_s), ("failover", self.failover_s)];
        both.into_iter().filter_map(|(key, seconds)| Some(format!("{key}={}s", seconds?))).collect()
    }

    /// The mount options.
    pub fn mount_options(&self) -> Vec<&'static str> {
        let all = [("discard", self.discard), ("fence_cmd=PROGRAM", self.needs_fence_option), ("preempt_abort=no", self.avoids_abort)];
        all.into_iter().filter_map(|(option, fits)| fits.then_some(option)).collect()
    }

    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The result of a check. The field names are the JSON keys.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Finding {
    /// See [`Check::area`].
    pub area: String,
    /// See [`Check::name`].
    pub check: String,
    /// The grade.
    pub result: Grade,
    /// What was observed.
    pub found: String,
    /// The impact on VMs.
    pub means: String,
    /// The recommended action, or empty if there is none.
    pub change: String,
    /// The measurements. Each name ends with its unit.
    pub figures: BTreeMap<String, f64>,
    /// The settings that this finding calls for.
    #[serde(default, skip_serializing_if = "Advice::is_empty")]
    pub advice: Advice,
}

impl Check {
    fn finding(self, result: Grade, found: String, means: &str, change: String) -> Finding {
        let area = self.area.into();
        let check = self.name.into();
        let means = means.into();
        Finding { area, check, result, found, means, change, figures: BTreeMap::new(), advice: Advice::default() }
    }

    pub(crate) fn ok(self, found: impl Into<String>) -> Finding {
        self.finding(Grade::Ok, found.into(), self.promise, String::new())
    }

    pub(crate) fn skipped(self, why: impl Into<String>) -> Finding {
        self.finding(Grade::Skipped, why.into(), "", String::new())
    }

    pub(crate) fn warns(self, found: impl Into<String>, means: &str, change: impl Into<String>) -> Finding {
        self.finding(Grade::Hurts, found.into(), means, change.into())
    }

    pub(crate) fn fails(self, found: impl Into<String>, means: &str, change: impl Into<String>) -> Finding {
        self.finding(Grade::Unsafe, found.into(), means, change.into())
    }
}

impl Finding {
    pub(crate) fn figure(mut self, name: &str, value: f64) -> Self {
        self.figures.insert(name.into(), (value * 1000.0).round() / 1000.0);
        self
    }

    pub(crate) fn time(self, name: &str, time: Duration) -> Self {
        self.figure(name, time.as_secs_f64() * 1000.0)
    }

    pub(crate) fn advise(self, advice: Advice) -> Self {
        Self { advice, ..self }
    }

    /// This finding, if a host has left the run that may have caused it.
    pub(crate) fn unconfirmed(self) -> Self {
        if self.result != Grade::Unsafe {
            return self;
        }
        let found = format!("not confirmed, because a host has left the run: {}", self.found);
        Self { result: Grade::Skipped, found, means: String::new(), change: String::new(), advice: Advice::default(), ..self }
    }

    /// Keeps the worse of the two findings; with equal grades, the one with the longer time.
    pub(crate) fn merge(&mut self, other: Self) {
        let rank = |one: &Self| (one.result, one.figures.get("longest_ms").copied().unwrap_or(0.0));
        let advice = self.advice.and(other.advice);
        if rank(&other) > rank(self) {
            // A warning from a later step must not hide how many fences were tried.
            if let Some(fences) = std::mem::replace(self, other).figures.remove(FENCES) {
                self.figures.entry(FENCES.into()).or_insert(fences);
            }
        }
        self.advice = advice;
    }
}

/// Formats a duration with two or three significant digits.
pub(crate) fn format_duration(time: Duration) -> String {
    match time.as_secs_f64() * 1000.0 {
        ms if ms < 1.0 => format!("{ms:.2} ms"),
        ms if ms < 10.0 => format!("{ms:.1} ms"),
        ms if ms < 1000.0 => format!("{ms:.0} ms"),
        ms => format!("{:.1} s", ms / 1000.0),
    }
}

/// `1 path`, `2 paths`.
pub(crate) fn counted(number: usize, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_warning_keeps_the_number_of_fences() {
        let mut finding = Check::LATE_WRITES.ok("").figure(FENCES, 6.0);
        finding.merge(Check::LATE_WRITES.warns("", "", ""));
        assert_eq!((finding.result, finding.figures.get(FENCES)), (Grade::Hurts, Some(&6.0)));
    }
}
