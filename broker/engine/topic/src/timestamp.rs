//! Formats timestamps for the REST API.

use std::time::{Duration, UNIX_EPOCH};

/// The latest time that is printed: the end of the year 9999. Producers can send any timestamp, so later ones
/// are clamped.
const LATEST_MS: u64 = 253_402_300_799_999;

/// Formats milliseconds since 1970 as `2026-01-31T08:15:00.123Z`. Returns an empty string for 0, which means
/// "never".
pub fn iso8601(unix_ms: u64) -> String {
    if unix_ms == 0 {
        return String::new();
    }
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(unix_ms.min(LATEST_MS))).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_print_as_utc_dates() {
        let cases = [
            (0, ""),
            (1, "1970-01-01T00:00:00.001Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_767_225_599_999, "2025-12-31T23:59:59.999Z"),
            (4_107_542_399_000, "2100-02-28T23:59:59.000Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
        ];
        for (unix_ms, expected) in cases {
            assert_eq!(iso8601(unix_ms), expected);
        }
    }
}
