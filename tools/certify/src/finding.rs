//! The checks, and the result of one.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// Why a check is skipped that has no meaning for this kind of LUN.
pub const ONLY_SAN: &str = "only for SCSI and NVMe disks";

/// The result of a check, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Grade {
    /// As Luna needs it.
    Ok,
    /// Not tested.
    Skipped,
    /// Nothing was lost, but guests wait, are slow, or depend on something that was not tested.
    Hurts,
    /// Guests can lose data.
    Unsafe,
}

impl Grade {
    /// As in the table and in JSON.
    pub fn word(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Skipped => "skipped",
            Self::Hurts => "warn",
            Self::Unsafe => "unsafe",
        }
    }
}

/// A line of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Check {
    /// The group of checks.
    pub area: &'static str,
    /// Never changes: reports are compared by it.
    pub name: &'static str,
    /// What guests have if the result is `ok`.
    promise: &'static str,
}

macro_rules! checks {
    ($($area:literal: $($constant:ident $name:literal $promise:literal),*;)*) => {
        impl Check {
            $($(pub(crate) const $constant: Self = Self { area: $area, name: $name, promise: $promise };)*)*

            /// All checks, in the order of the table. `docs/certify.md` describes each; a test compares the names.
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

/// Settings and mount options that fit a LUN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Advice {
    /// The setting `lease`, in seconds. `None`: the default fits.
    pub lease_s: Option<u32>,
    /// The setting `failover`, in seconds. `None`: the default fits.
    pub failover_s: Option<u32>,
    /// The mount option `discard`.
    pub discard: bool,
    /// The LUN cannot fence, so a mount needs `fence_cmd` or `fence=watchdog`.
    pub needs_fence_option: bool,
}

impl Advice {
    /// The advice that fits both cases.
    pub fn and(self, other: Self) -> Self {
        Self {
            lease_s: self.lease_s.max(other.lease_s),
            failover_s: self.failover_s.max(other.failover_s),
            discard: self.discard || other.discard,
            needs_fence_option: self.needs_fence_option || other.needs_fence_option,
        }
    }

    /// The arguments for `luna tune`.
    pub fn settings(&self) -> Vec<String> {
        let both = [("lease", self.lease_s), ("failover", self.failover_s)];
        both.into_iter().filter_map(|(key, seconds)| Some(format!("{key}={}s", seconds?))).collect()
    }

    /// The mount options.
    pub fn mount_options(&self) -> Vec<&'static str> {
        let both = [("discard", self.discard), ("fence_cmd=PROGRAM", self.needs_fence_option)];
        both.into_iter().filter_map(|(option, fits)| fits.then_some(option)).collect()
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
    /// How it went.
    pub result: Grade,
    /// What was seen.
    pub found: String,
    /// What it means for guests.
    pub means: String,
    /// What to change; empty if nothing.
    pub change: String,
    /// What was measured. Names end with their unit.
    pub figures: BTreeMap<String, f64>,
    /// What follows from it for the volume.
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

    pub(crate) fn hurts(self, found: impl Into<String>, means: &str, change: impl Into<String>) -> Finding {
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

    /// Takes the worse of both. Of equal results, the one with the longer time counts.
    pub(crate) fn merge(&mut self, other: Self) {
        let rank = |one: &Self| (one.result, one.figures.get("longest_ms").copied().unwrap_or(0.0));
        let advice = self.advice.and(other.advice);
        if rank(&other) > rank(self) {
            *self = other;
        }
        self.advice = advice;
    }
}

/// A time with two or three digits.
pub(crate) fn shown(time: Duration) -> String {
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
