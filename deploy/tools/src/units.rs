//! Parses sizes and durations. Flags, admin commands and the files of `apply` all use these functions, so they accept the
//! same spellings.

use std::ops::RangeInclusive;
use std::time::Duration;

/// A year has 365 days, as in `pulsar-admin`.
const YEAR_SECONDS: u64 = 365 * 86_400;

/// Parses a size in bytes: `4096`, `512K`, `64MB`, `2Gi`, `1 TiB`. Every unit is a power of 1024, in either case.
pub fn bytes(text: &str) -> Result<u64, String> {
    let parsed = split(text).and_then(|(number, unit)| number.checked_mul(1 << shift(unit)?));
    parsed.ok_or_else(|| "use a whole number with K, M, G or T, as in 64M or 64MiB".to_owned())
}

fn shift(unit: &str) -> Option<u32> {
    match unit.to_ascii_lowercase().as_str() {
        "" | "b" => Some(0),
        "k" | "kb" | "ki" | "kib" => Some(10),
        "m" | "mb" | "mi" | "mib" => Some(20),
        "g" | "gb" | "gi" | "gib" => Some(30),
        "t" | "tb" | "ti" | "tib" => Some(40),
        _ => None,
    }
}

/// Parses a duration with units: `500us`, `90s`, `1h30m`, `1.5h`, `2 weeks`, `1y`.
///
/// Months are rejected: they have no fixed length, and `5M` is more likely a typo for five minutes.
pub fn any_duration(text: &str) -> Option<Duration> {
    if let Some((years, "y")) = split(text) {
        return years.checked_mul(YEAR_SECONDS).map(Duration::from_secs);
    }
    let mut units = text.split(|letter: char| !letter.is_alphabetic());
    if units.any(|unit| unit.starts_with(['M', 'y']) || unit.starts_with("mo")) {
        return None;
    }
    humantime::parse_duration(text.strip_prefix('+').unwrap_or(text)).ok()
}

/// Parses a duration that is a whole number of milliseconds and fits into 64 bits.
pub fn duration(text: &str) -> Result<Duration, String> {
    any_duration(text)
        .filter(|time| time.subsec_nanos() % 1_000_000 == 0 && u64::try_from(time.as_millis()).is_ok())
        .ok_or_else(|| "use a number with ms, s, m, h, d or w, as in 30s or 1h30m".to_owned())
}

/// Parses a duration like [`duration`], but rejects zero.
pub fn positive_duration(text: &str) -> Result<Duration, String> {
    duration(text).and_then(|time| match time {
        Duration::ZERO => Err("must be greater than zero".to_owned()),
        time => Ok(time),
    })
}

/// Parses a whole number of seconds, which is written as a duration or without a unit.
pub fn seconds(text: &str) -> Result<u64, String> {
    let with_units = || any_duration(text).filter(|time| time.subsec_nanos() == 0).map(|time| time.as_secs());
    let parsed = text.parse().ok().or_else(with_units);
    parsed.ok_or_else(|| "use a whole number of seconds, as in 30, 30s or 5m".to_owned())
}

/// Returns a parser like [`seconds`] that accepts only a range.
pub fn seconds_in(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| match seconds(text)? {
        seconds if range.contains(&seconds) => Ok(seconds),
        seconds if *range.end() == u64::MAX => Err(format!("{seconds} is less than {}", range.start())),
        seconds => Err(format!("{seconds} is not in {range:?} seconds")),
    }
}

fn split(text: &str) -> Option<(u64, &str)> {
    let text = text.strip_prefix('+').unwrap_or(text);
    let digits = text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    Some((number.parse().ok()?, unit.trim_start_matches(' ')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_size_is_a_power_of_1024() {
        assert_eq!(
            ["0", "17B", "+17", "3KiB", "3k"].map(|text| bytes(text).unwrap()),
            [0, 17, 17, 3072, 3072]
        );
        for text in ["64M", "64m", "64MB", "64Mi", "64MiB", "64 MiB", "64mib", "+64M"] {
            assert_eq!(bytes(text), Ok(64 << 20), "{text}");
        }
        for text in ["", "MiB", "-1", "1.5GiB", "99999999999TiB", "1x", "1iB", "1é"] {
            assert!(bytes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_duration_needs_a_known_unit() {
        assert!(positive_duration("0s").is_err() && positive_duration("1ms").is_ok());
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("15m"), Ok(Duration::from_secs(900)));
        assert_eq!(duration("2h"), Ok(Duration::from_secs(7200)));
        assert_eq!(duration("1d"), duration("24h"));
        assert_eq!(["1h30m", "1.5h", "90 min", "+90m"].map(duration).to_vec(), vec![duration("90m"); 4]);
        assert_eq!(duration("1w"), duration("7d"));
        assert_eq!(duration("1y"), duration("365d"));
        for text in ["", "30", "s", "-1s", "5M", "1month", "1ns", "18446744073709551615s"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_flag_in_seconds_also_accepts_units() {
        assert_eq!(["120", "120s", "2m"].map(seconds_in(2..=300)), [Ok(120), Ok(120), Ok(120)]);
        for text in ["1", "1h", "2500ms", "-5", ""] {
            assert!(seconds_in(2..=300)(text).is_err(), "{text}");
        }
    }
}
