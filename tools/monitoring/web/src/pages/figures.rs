//! Numbers and times as text.

use luna_client::local_time::from_unix_ms;
use luna_client::size::human;

/// Stands for a figure that does not apply or is not known.
pub(super) const NONE: &str = "–";

pub(super) fn or_none(text: Option<String>) -> String {
    text.unwrap_or_else(|| NONE.into())
}

pub(super) fn count(number: u64) -> String {
    if number < 1000 { number.to_string() } else { format!("{},{:03}", count(number / 1000), number % 1000) }
}

pub(super) fn plural(number: usize, noun: &str) -> String {
    format!("{} {noun}{}", count(number as u64), if number == 1 { "" } else { "s" })
}

pub(super) fn iops(iops: f32) -> String {
    count(iops.round() as u64)
}

pub(super) fn throughput(bytes_per_s: f32) -> String {
    format!("{}/s", human(bytes_per_s as u64))
}

pub(super) fn latency(us: f32) -> String {
    match us / 1000.0 {
        ..=0.0 => NONE.into(),
        ms @ ..10.0 => format!("{ms:.2} ms"),
        ms @ ..1000.0 => format!("{ms:.0} ms"),
        ms => format!("{:.1} s", ms / 1000.0),
    }
}

pub(super) fn percent(part: u64, whole: u64) -> f64 {
    100.0 * part as f64 / whole.max(1) as f64
}

/// A time in the zone of this host, like those of the commands and the logs.
pub(super) struct LocalTime {
    pub date: String,
    pub clock: String,
}

impl LocalTime {
    pub(super) fn of(time_ms: Option<u64>) -> Self {
        let text = time_ms.and_then(|ms| from_unix_ms(ms.try_into().ok()?)).unwrap_or_default();
        let (date, clock) = text.split_once(' ').unwrap_or(("Date not recorded", NONE));
        Self { date: date.into(), clock: clock.into() }
    }
}
