//! Parses durations on the command line: `200us`, `1.5s`, `2min`, `1h30m`, or a bare number of seconds.

use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;
use std::time::Duration;

/// This text is not a duration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid time '{0}'; examples: 30s, 15min, 1h30m, 7d, 2w")]
pub struct InvalidTime(String);

/// Parses a bare number as seconds, or one or more numbers with units, from the largest unit to the smallest.
pub fn parse(text: &str) -> Result<Duration, InvalidTime> {
    let time = if is_bare(text) {
        text.trim().parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
    } else {
        with_units(text)
    };
    time.ok_or_else(|| InvalidTime(text.to_owned()))
}

/// Parses a bare number as days, or a time that is a whole number of days.
pub fn parse_days(text: &str) -> Option<u64> {
    let with_unit = || parse(text).ok().filter(|time| time.as_nanos().is_multiple_of(Duration::from_hours(24).as_nanos()));
    if is_bare(text) { text.trim().parse().ok() } else { with_unit().map(|time| time.as_secs() / 86_400) }
}

/// Whether a time has no unit.
pub fn is_bare(text: &str) -> bool {
    !text.contains(char::is_alphabetic)
}

fn with_units(text: &str) -> Option<Duration> {
    // This is a month for systemd, and a minute for others.
    if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        return None;
    }
    let text = match text.trim().to_ascii_lowercase() {
        word if word == "hourly" => "1h".into(),
        word if word == "daily" => "1d".into(),
        word if word == "weekly" => "1w".into(),
        fraction if fraction.starts_with('.') => format!("0{fraction}"),
        other => other,
    };
    let span = SpanParser::new().parse_span(text).ok()?;
    // Months and years have no fixed length for jiff.
    let days = u64::try_from(365 * i64::from(span.get_years()) + 31 * i64::from(span.get_months())).ok()?;
    let rest = span.years(0).months(0).to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    Duration::from_hours(24 * days).checked_add(rest.try_into().ok()?)
}

/// Formats seconds in the largest unit that leaves no fraction, so that [`parse`] reads the same time. One day is `24h`.
pub fn in_whole_units(seconds: u64) -> String {
    match seconds {
        172_800.. if seconds.is_multiple_of(86_400) => format!("{}d", seconds / 86_400),
        _ if seconds.is_multiple_of(3600) => format!("{}h", seconds / 3600),
        _ if seconds.is_multiple_of(60) => format!("{}min", seconds / 60),
        _ => format!("{seconds}s"),
    }
}

/// Formats an age, rounded down in the largest unit of which it has at least two.
pub fn approximate(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} d", seconds / 86_400),
    }
}

/// Formats the time that an operation is expected to take. Minutes are rounded up.
pub fn estimate(seconds: u64) -> String {
    match seconds {
        0..=90 => format!("{seconds} s"),
        91..=5400 => format!("{} min", seconds.div_ceil(60)),
        _ => format!("{:.1} h", seconds as f64 / 3600.0),
    }
}

/// [`approximate`] for a column of six characters: it changes to minutes and hours as soon as there is one.
pub fn compact(seconds: u64) -> String {
    match seconds {
        60..120 => "1 min".into(),
        3600..7200 => "1 h".into(),
        _ => approximate(seconds),
    }
}

/// [`approximate`] for an outage, which is compared with timeouts and therefore stays in minutes.
pub fn outage(ms: u64) -> String {
    if ms < 120_000 { approximate(ms / 1000) } else { format!("{} min", ms / 60_000) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_spellings_keep_their_meaning() {
        for (text, micros) in
            [("0", 0), ("0.0", 0), ("200us", 200), ("5ms", 5_000), (" 1.5 s ", 1_500_000), (".5s", 500_000), ("2m", 120_000_000)]
        {
            assert_eq!(parse(text), Ok(Duration::from_micros(micros)), "{text}");
        }
    }

    #[test]
    fn usual_spellings_are_accepted() {
        for (text, seconds) in [("2", 2), ("90sec", 90), ("2min", 120), ("1h", 3600), ("1.5 hours", 5400), ("1h30m", 5400), ("1m 5s", 65)] {
            assert_eq!(parse(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        assert_eq!(parse("1y 2months 1w 1d 1H"), Ok(Duration::from_hours((365 + 62 + 8) * 24 + 1)));
        assert_eq!(parse("0.5"), Ok(Duration::from_millis(500)));
    }

    #[test]
    fn days_have_any_unit_in_any_letter_case() {
        assert_eq!(["30", "30d", "2 Weeks", "48H", "1y", "Daily"].map(parse_days), [30, 30, 14, 2, 365, 1].map(Some));
        assert_eq!(["36h", "6m", "6M", "1.5", ""].map(parse_days), [None; 5]);
    }

    #[test]
    fn malformed_and_ambiguous_times_are_rejected() {
        for text in [
            "",
            ".",
            "ms",
            "-1",
            "-1ms",
            "1..2s",
            "1e9s",
            "inf",
            "1h30",
            "1 2",
            "1h-5m",
            "-1y",
            "2h ago",
            "1:30:00",
            "1M",
            "5é",
            "99999999999999999999h",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
