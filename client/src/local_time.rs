//! The date format of `luna status`, `luna events`, `luna disks` and `luna dump`, and the wall clock.

use crate::{duration, progress};
use jiff::civil::{Date, DateTime, Time};
use jiff::{Timestamp, tz::Offset, tz::TimeZone};

/// The clocks of healthy hosts differ by less than this.
const MAX_CLOCK_SKEW_MS: i64 = 60_000;

/// The time in the name of a snapshot.
pub const TIME_FORMAT: &str = "%Y-%m-%d-%H%M%SZ";

/// The wall clock, in milliseconds since the Unix epoch.
pub fn now_ms() -> i64 {
    Timestamp::now().as_millisecond()
}

/// Whether a recorded time is so far ahead that a clock must be wrong, or must have been.
pub fn is_in_future(time_ms: i64, now_ms: i64) -> bool {
    time_ms.saturating_sub(now_ms) > MAX_CLOCK_SKEW_MS
}

/// Which time a day stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DayBound {
    /// Its first second. What is deleted before that time does not include the day.
    Start,
    /// Its last second. What is chosen up to that time includes the day.
    End,
}

/// Whether the value of `--at` asks for the newest copy, whatever its time.
pub fn is_latest(text: &str) -> bool {
    text.trim().eq_ignore_ascii_case("latest")
}

/// Parses a time such as `2026-12-22 10:15`, or a day: a date alone, `today` or `yesterday`. Without an offset, it is in the time zone of
/// this host. A time without a day means its last occurrence.
pub fn parse_local(text: &str, bound: DayBound) -> Option<Timestamp> {
    text.trim().parse().ok().or_else(|| parse_at(&text.trim().to_ascii_lowercase(), bound, Timestamp::now(), TimeZone::system()))
}

/// Warns if the value of `--at` has not begun yet, which is usually a typing error.
pub fn warn_if_in_future(at: Option<&str>) {
    let Some(time) = at.and_then(|text| parse_local(text, DayBound::Start)) else { return };
    if is_in_future(time.as_millisecond(), now_ms()) {
        let shown = from_unix_ms(time.as_millisecond()).unwrap_or_default();
        progress::warn(format!("{shown} is in the future, so --at selects the newest copy"));
    }
}

fn parse_at(text: &str, bound: DayBound, now: Timestamp, zone: TimeZone) -> Option<Timestamp> {
    if text == "now" {
        return Some(now);
    }
    if let Some(age) = text.strip_suffix("ago").filter(|age| !duration::is_bare(age)) {
        return Timestamp::from_second(now.as_second().checked_sub_unsigned(duration::parse(age).ok()?.as_secs())?).ok();
    }
    if let Ok(time) = DateTime::strptime(TIME_FORMAT, text.rsplit(['@', '.']).next()?.to_ascii_uppercase()) {
        return Offset::UTC.to_timestamp(time).ok();
    }
    let (text, zone) = split_offset(text).map_or((text, zone), |(rest, offset)| (rest.trim_end(), TimeZone::fixed(offset)));
    let today = zone.to_datetime(now).date();
    let time_of_bound = match bound {
        DayBound::Start => Time::midnight(),
        DayBound::End => Time::constant(23, 59, 59, 0),
    };
    let day_alone = || Some(parse_day(text, today)?.to_datetime(time_of_bound));
    let day_and_time = || {
        let (day, time) = text.split_once(' ').or(text.split_once(['t', '_']))?;
        Some(parse_day(day, today)?.to_datetime(parse_time_of_day(time)?))
    };
    let time_alone = || {
        let time = parse_time_of_day(text)?;
        let is_ahead = is_in_future(zone.to_timestamp(today.to_datetime(time)).ok()?.as_millisecond(), now.as_millisecond());
        Some(if is_ahead { today.yesterday().ok()? } else { today }.to_datetime(time))
    };
    zone.to_timestamp(day_alone().or_else(|| text.parse().ok()).or_else(day_and_time).or_else(time_alone)?).ok()
}

/// Splits off a final `utc`, `z`, `+01:00`, `-0500` or `+01`.
fn split_offset(text: &str) -> Option<(&str, Offset)> {
    if let Some(rest) = text.strip_suffix("utc").or(text.strip_suffix('z')) {
        return Some((rest, Offset::UTC));
    }
    let (rest, offset) = text.split_at(text.rfind(['+', '-'])?);
    // Without a time before it, the hyphen is that of a date.
    let follows_time = rest.contains(':') || rest.ends_with(' ');
    let epoch: Timestamp = format!("1970-01-01T00:00{offset}").parse().ok().filter(|_| follows_time)?;
    Some((rest, Offset::from_seconds((-epoch.as_second()).try_into().ok()?).ok()?))
}

/// The year must come first, because 01/02/2026 means different days in different countries.
fn parse_day(text: &str, today: Date) -> Option<Date> {
    let with_separators = ["%Y-%m-%d", "%Y/%m/%d", "%Y.%m.%d"].iter().find_map(|format| Date::strptime(format, text).ok());
    match text {
        "today" => Some(today),
        "yesterday" => today.yesterday().ok(),
        _ if text.len() == 8 && with_separators.is_none() => text.parse().ok(),
        _ => with_separators.filter(|date| date.year() >= 1000),
    }
}

/// Parses `9:30`, `21:30:15` or `9pm`.
pub fn parse_time_of_day(text: &str) -> Option<Time> {
    ["%H:%M", "%H:%M:%S", "%I %p", "%I:%M %p", "%I:%M:%S %p"].iter().find_map(|format| Time::strptime(format, text.trim()).ok())
}

/// Formats milliseconds since the Unix epoch as `2026-12-20 21:40:10`, in the time zone of this host. `None` if the value is out of range.
pub fn from_unix_ms(ms: i64) -> Option<String> {
    let time = Timestamp::from_millisecond(ms).ok()?;
    Some(time.to_zoned_datetime(TimeZone::system()).strftime("%Y-%m-%d %H:%M:%S").to_string())
}

/// The words ` at 2026-12-20 21:40:10`, to follow the name of an event. They are left out if its time is 0, which means unknown.
pub fn at_known_time(ms: u64) -> String {
    if ms == 0 {
        return String::new();
    }
    from_unix_ms(ms as i64).map_or_default(|time| format!(" at {time}"))
}

/// The abbreviation of this host's time zone, such as `CET`.
pub fn zone_name() -> String {
    Timestamp::now().to_zoned_datetime(TimeZone::system()).strftime("%Z").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_of_day_has_minutes_or_am_or_pm() {
        let parsed = |text| parse_time_of_day(text).map(|time| time.to_string());
        for (text, expected) in [("9pm", "21:00:00"), ("12 AM", "00:00:00"), ("12:05pm", "12:05:00"), (" 1:30:15 ", "01:30:15")] {
            assert_eq!(parsed(text).as_deref(), Some(expected), "{text}");
        }
        assert_eq!(["9", "0930", "24:00", "1:2:3:4"].map(parsed), [None, None, None, None]);
    }

    #[test]
    fn times_are_read_as_people_type_them() {
        let now = "2026-03-05T12:00:00Z".parse().expect("a time");
        let bounded = |text, bound| parse_at(text, bound, now, TimeZone::fixed(jiff::tz::offset(1))).map(|time| time.to_string());
        let parsed = |text| bounded(text, DayBound::End);
        for text in ["2026-03-05t09:30", "2026/3/5  9:30", "today 9:30 am", "9:30", "2026-03-05 8:30 utc", "3h 30min ago"] {
            assert_eq!(parsed(text).as_deref(), Some("2026-03-05T08:30:00Z"), "{text}");
            assert_eq!(bounded(text, DayBound::Start), parsed(text), "{text}");
        }
        for text in ["2026-03-05-083000z", "a.raw@protect.2026-03-05-083000z", "10:30 +02:00", "3:30-0500", "2026-03-05 14:00 +05:30"] {
            assert_eq!(parsed(text).as_deref(), Some("2026-03-05T08:30:00Z"), "{text}");
        }
        for text in ["2026-03-04", "20260304", "yesterday"] {
            assert_eq!(parsed(text).as_deref(), Some("2026-03-04T22:59:59Z"), "{text}");
            assert_eq!(bounded(text, DayBound::Start).as_deref(), Some("2026-03-03T23:00:00Z"), "{text}");
        }
        for (text, expected) in [("23:00", "04T22:00"), ("13:00", "05T12:00"), ("12:30 utc", "04T12:30"), ("today 23:00", "05T22:00")] {
            assert_eq!(parsed(text), Some(format!("2026-03-{expected}:00Z")), "{text}");
            assert_eq!(bounded(text, DayBound::Start), parsed(text), "{text}");
        }
        for text in [
            "",
            "7",
            "00001",
            "04/03/2026",
            "04/03/26",
            "202634",
            "0am",
            "9:+5",
            "2026-02-30",
            "13pm",
            "25:00",
            "2 ago",
            "9:30 +99:00",
            "+01:00",
        ] {
            assert_eq!(parsed(text), None, "{text}");
        }
    }
}
