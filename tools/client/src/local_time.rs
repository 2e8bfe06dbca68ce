//! The date format of `luna status`, `luna events`, `luna disks` and `luna dump`, and the wall clock.

use jiff::{Timestamp, tz::TimeZone};

/// The clocks of healthy hosts differ by less than this.
const MAX_CLOCK_SKEW_MS: i64 = 60_000;

/// The wall clock, in milliseconds since the Unix epoch.
pub fn now_ms() -> i64 {
    Timestamp::now().as_millisecond()
}

/// Whether a recorded time is so far ahead that a clock must be wrong, or must have been.
pub fn is_in_future(time_ms: i64, now_ms: i64) -> bool {
    time_ms.saturating_sub(now_ms) > MAX_CLOCK_SKEW_MS
}

/// Parses the latest time that `--at` admits, such as `2026-12-22 10:15`. Without an offset, it is in the time zone of this host. A date
/// alone, `today` and `yesterday` stand for the end of that day.
pub fn parse_local(text: &str) -> Option<Timestamp> {
    let zone = TimeZone::system();
    let today = zone.to_datetime(Timestamp::now()).date();
    let day = match text {
        "today" => today,
        "yesterday" => today.yesterday().ok()?,
        _ if text.contains([' ', 'T', 't']) => return text.parse().or_else(|_| zone.to_timestamp(text.parse()?)).ok(),
        _ => text.parse().ok()?,
    };
    zone.to_timestamp(day.at(23, 59, 59, 0)).ok()
}

/// Formats milliseconds since the Unix epoch as `2026-12-20 21:40:10`, in the time zone of this host. `None` if the value is out of range.
pub fn from_unix_ms(ms: i64) -> Option<String> {
    let time = Timestamp::from_millisecond(ms).ok()?;
    Some(time.to_zoned_datetime(TimeZone::system()).strftime("%Y-%m-%d %H:%M:%S").to_string())
}

/// The abbreviation of this host's time zone, such as `CET`.
pub fn zone_name() -> String {
    Timestamp::now().to_zoned_datetime(TimeZone::system()).strftime("%Z").to_string()
}
