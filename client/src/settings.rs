//! The cluster-wide settings of a volume as text.

use crate::duration;
use luna_format::cluster::{FENCE_EXACT, FENCE_LEASE, FENCE_WATCHDOG, RETENTION_KEY};

/// The values of the setting `fence`, by name.
pub const FENCES: [(&str, u32); 3] = [("exact", FENCE_EXACT), ("lease", FENCE_LEASE), ("watchdog", FENCE_WATCHDOG)];

/// The value of a setting in words.
pub fn in_words(key: &str, value: u64) -> String {
    match key {
        "fence" => FENCES.iter().find(|f| u64::from(f.1) == value).map_or("unknown", |f| f.0).to_owned(),
        "lease" | "failover" | "beat" if value == 0 => "default".to_owned(),
        "lease" | "failover" | "beat" if value.is_multiple_of(1000) => format!("{} s", value / 1000),
        "lease" | "failover" | "beat" => format!("{value} ms"),
        RETENTION_KEY if value == 0 => "off".to_owned(),
        RETENTION_KEY => duration::in_whole_units(value),
        _ => value.to_string(),
    }
}
