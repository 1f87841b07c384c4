//! Reads the five fields of a crontab entry, in UTC. No IO.

use std::num::NonZeroU32;
use std::ops::RangeInclusive;

use chrono::DateTime;
use croner::parser::{CronParser, Seconds, Year};

const ENTRY_BYTES_MAX: usize = 256;
/// The values of the minute, the hour, the day of the month, the month and the day of the week.
const FIELDS: [RangeInclusive<u32>; 5] = [0..=59, 0..=23, 1..=31, 1..=12, 0..=6];

/// Returns the first time of a stored entry after `after_ms`, or the reason why there is none. Times are in ms since 1970.
pub(super) fn next_tick(entry: &str, after_ms: u64) -> Result<u64, String> {
    check_length(entry)?;
    let parser =
        CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed).sloppy_ranges(true).build();
    let after =
        DateTime::from_timestamp((after_ms / 1_000).cast_signed(), 0).ok_or("the time is out of range")?;
    let tick = parser.parse(entry).and_then(|cron| cron.find_next_occurrence(&after, false));
    Ok(tick.map_err(|error| error.to_string())?.timestamp_millis().cast_unsigned())
}

/// Returns the form in which a client's entry is stored, which lists the values of its steps.
///
/// In ActiveMQ's dialect, a step keeps the values that it divides. In a stored entry, it counts from the start of its range. Every
/// release therefore reads the same times from a stored entry, whichever has written it.
pub(super) fn with_listed_steps(entry: &str) -> Result<String, String> {
    check_length(entry)?;
    let mut fields = Vec::from_iter(entry.split_whitespace().map(str::to_owned));
    for (field, all) in fields.iter_mut().zip(FIELDS) {
        // ActiveMQ has no names, and no list behind a step. Such a field keeps its usual meaning.
        let Some((ranges, step)) = parse_step(field, &all) else { continue };
        let is_kept = |value: &u32| {
            value.is_multiple_of(step.get()) && ranges.iter().any(|range| range.contains(value))
        };
        let values = Vec::from_iter(all.clone().filter(is_kept).map(|value| value.to_string()));
        if values.is_empty() {
            return Err(format!("the step in {field} divides none of the values before it"));
        }
        // A list of all days would let every day match, whatever the other field for days says.
        *field = if values.len() == all.count() { "*".to_owned() } else { values.join(",") };
    }
    Ok(fields.join(" "))
}

/// Returns the ranges and the step of a field such as `1,5-20/2`.
fn parse_step(field: &str, all: &RangeInclusive<u32>) -> Option<(Vec<RangeInclusive<u32>>, NonZeroU32)> {
    let (list, step) = field.split_once('/')?;
    let mut ranges = Vec::new();
    for item in list.split(',') {
        if item == "*" || item == "?" {
            ranges.push(all.clone());
        } else {
            let (first, last) = item.split_once('-').unwrap_or((item, item));
            ranges.push(first.parse().ok()?..=last.parse().ok()?);
        }
    }
    Some((ranges, step.parse().ok()?))
}

fn check_length(entry: &str) -> Result<(), String> {
    if entry.len() > ENTRY_BYTES_MAX {
        return Err(format!("it has more than {ENTRY_BYTES_MAX} bytes"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns an entry's first three times in 1970.
    fn first_times(entry: &str) -> String {
        let mut tick_ms = 100;
        let mut times = Vec::new();
        for _ in 0..3 {
            tick_ms = next_tick(entry, tick_ms).unwrap();
            let time = DateTime::from_timestamp_millis(tick_ms.cast_signed()).unwrap();
            times.push(time.to_string()[5..16].to_owned());
        }
        times.join(", ")
    }

    /// The times are those of `CronParser` in ActiveMQ 6.3.3.
    #[test]
    fn a_step_keeps_the_values_that_it_divides() {
        for (entry, times) in [
            ("*/25 * * * *", "01-01 00:25, 01-01 00:50, 01-01 01:00"),
            ("*/90 * * * *", "01-01 01:00, 01-01 02:00, 01-01 03:00"),
            ("0/5 * * * *", "01-01 01:00, 01-01 02:00, 01-01 03:00"),
            ("10-40/15 * * * *", "01-01 00:15, 01-01 00:30, 01-01 01:15"),
            ("1,2,4/2 * * * *", "01-01 00:02, 01-01 00:04, 01-01 01:02"),
            ("0 1-23/6 * * *", "01-01 06:00, 01-01 12:00, 01-01 18:00"),
            ("0 0 ?/10 * *", "01-10 00:00, 01-20 00:00, 01-30 00:00"),
            ("0 0 1 */3 *", "03-01 00:00, 06-01 00:00, 09-01 00:00"),
            ("0 0 * * 1-5/2", "01-06 00:00, 01-08 00:00, 01-13 00:00"),
            ("0 0 */1 * 5", "01-02 00:00, 01-09 00:00, 01-16 00:00"),
        ] {
            assert_eq!(first_times(&with_listed_steps(entry).unwrap()), times, "{entry}");
        }
        for entry in ["5/10 * * * *", "0 0 1 1/3 *", "0 22-2/2 * * *", "*/0 * * * *"] {
            assert!(with_listed_steps(entry).and_then(|stored| next_tick(&stored, 0)).is_err(), "{entry}");
        }
    }

    #[test]
    fn a_step_that_the_previous_release_has_stored_keeps_its_times() {
        assert_eq!(first_times("0/5 * * * *"), "01-01 00:05, 01-01 00:10, 01-01 00:15");
        assert_eq!(first_times("0 0 1 */3 *"), "04-01 00:00, 07-01 00:00, 10-01 00:00");
    }
}
