//! Times, switches and counts, as people type and read them. Flags and files share these parsers. Not for direct use.

use std::fmt::Display;
use std::time::{Duration, UNIX_EPOCH};

/// The last second of the year 9999, after which dates have no text.
const MAX_DATE: Duration = Duration::from_secs(253_402_300_799);

/// Parses a time with its unit, such as `10ms`, `1.5s` or `1h 30min`. Errors are messages for the user, as in this whole
/// module.
pub fn parse_time(text: &str) -> Result<Duration, String> {
    // In lower case, because `M` would be a month.
    let time = humantime::parse_duration(&text.trim().to_lowercase());
    time.map_err(|_| format!("{text:?} is not a time: give a number with its unit, such as 500ms, 30s, 5min or 2h"))
}

/// Parses a time as a number of `unit`, which is also the unit of a bare number.
fn parse_in(unit: Duration, text: &str) -> Result<u32, String> {
    if let Ok(number) = text.trim().parse() {
        return Ok(number);
    }
    let time = parse_time(text)?.as_nanos();
    if !time.is_multiple_of(unit.as_nanos()) {
        return Err(format!("{text:?} is not a multiple of {}", exact_time(unit)));
    }
    u32::try_from(time / unit.as_nanos()).map_err(|_| format!("{text:?} is too long"))
}

/// Parses a time, or a number of milliseconds.
pub fn parse_millis(text: &str) -> Result<u32, String> {
    parse_in(Duration::from_millis(1), text)
}

/// Parses a time, or a number of seconds.
pub fn parse_seconds(text: &str) -> Result<u32, String> {
    parse_in(Duration::from_secs(1), text)
}

/// Parses yes or no, and their synonyms.
pub fn parse_yes_or_no(text: &str) -> Result<bool, String> {
    match text.trim().to_lowercase().as_str() {
        "yes" | "y" | "true" | "t" | "on" | "1" => Ok(true),
        "no" | "n" | "false" | "f" | "off" | "0" => Ok(false),
        _ => Err(format!("{text:?} is not understood: give yes or no")),
    }
}

/// A time that [`parse_time`] reads back: `1h 30m`.
pub fn exact_time(time: Duration) -> String {
    humantime::format_duration(time).to_string()
}

/// A time in its largest unit of which it has at least two, rounded down: `19 min`.
pub fn rough_time(time: Duration) -> String {
    let seconds = time.as_secs();
    match [("days", 86_400), ("h", 3_600), ("min", 60)].into_iter().find(|(_, unit)| seconds >= 2 * unit) {
        Some((name, unit)) => format!("{} {name}", seconds / unit),
        None => format!("{seconds} s"),
    }
}

/// The date and time in UTC, from ms since the Unix epoch: `2026-12-26T06:09:21Z`.
pub fn date(unix_ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(unix_ms).min(MAX_DATE)).to_string()
}

/// A number with its noun. The plural must end in `s`.
pub fn counted(count: impl Display, noun: &str) -> String {
    match count.to_string().as_str() {
        "1" => format!("1 {noun}"),
        count => format!("{count} {noun}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_people_type_them() {
        for (text, ms) in
            [("10ms", 10), ("10 ms", 10), ("1.5s", 1500), ("5M", 300_000), ("1h 30min", 5_400_000), ("7", 7)]
        {
            assert_eq!(parse_millis(text), Ok(ms), "{text}");
            assert_eq!(parse_millis(&exact_time(Duration::from_millis(ms.into()))), Ok(ms));
        }
        assert_eq!((parse_seconds("7"), parse_seconds("1h")), (Ok(7), Ok(3600)));
        for bad in ["", "ms", "-1s", "1,5s", "10us", "100 days", "1e99s", "99999999999999999999999h"] {
            assert!(parse_millis(bad).is_err(), "{bad}");
        }
        assert!(parse_time("7").is_err());
    }

    #[test]
    fn times_are_shown_in_a_fitting_unit() {
        assert_eq!(
            [119, 1167, 7200, 200_000].map(|s| rough_time(Duration::from_secs(s))),
            ["119 s", "19 min", "2 h", "2 days"]
        );
        assert_eq!([date(1_798_265_361_931), date(u64::MAX)], ["2026-12-26T06:09:21Z", "9999-12-31T23:59:59Z"]);
    }
}
