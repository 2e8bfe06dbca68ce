//! The date format of `luna status`, `luna events`, `luna disks` and `luna dump`.

use jiff::{Timestamp, tz::TimeZone};

/// Formats milliseconds since the Unix epoch as `2026-12-20 21:40:10`, in the time zone of this host. `None` if the value is out of range.
pub(super) fn from_unix_ms(ms: i64) -> Option<String> {
    let time = Timestamp::from_millisecond(ms).ok()?;
    Some(time.to_zoned_datetime(TimeZone::system()).strftime("%Y-%m-%d %H:%M:%S").to_string())
}
