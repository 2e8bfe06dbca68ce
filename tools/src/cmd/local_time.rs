//! The date format of `luna status`, `luna events`, `luna disks` and `luna dump`, and the wall clock.

use jiff::{Timestamp, tz::TimeZone};

/// The clocks of healthy hosts differ by less than this.
const MAX_CLOCK_SKEW_MS: i64 = 60_000;

/// The wall clock, in milliseconds since the Unix epoch.
pub(super) fn now_ms() -> i64 {
    Timestamp::now().as_millisecond()
}

/// Whether a recorded time is so far ahead that a clock must be wrong, or must have been.
pub(super) fn is_in_future(time_ms: i64, now_ms: i64) -> bool {
    time_ms.saturating_sub(now_ms) > MAX_CLOCK_SKEW_MS
}

/// Formats milliseconds since the Unix epoch as `2026-12-20 21:40:10`, in the time zone of this host. `None` if the value is out of range.
pub(super) fn from_unix_ms(ms: i64) -> Option<String> {
    let time = Timestamp::from_millisecond(ms).ok()?;
    Some(time.to_zoned_datetime(TimeZone::system()).strftime("%Y-%m-%d %H:%M:%S").to_string())
}
