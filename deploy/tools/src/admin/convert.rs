//! Parses the argument values of admin commands: durations, sizes, message ids and numbers.

use anyhow::{Context, Result, ensure};
use magnetar_broker_admin::browse::Id;
use serde_json::{Value, json};

use super::verb::Values;
use crate::units;

/// The spellings of a size or a duration that has no limit.
const UNLIMITED: [&str; 2] = ["-1", "unlimited"];

/// Parses a duration into seconds. A number without a unit counts in seconds, and -1 means no limit.
pub(super) fn seconds(text: &str) -> Result<i64> {
    or_unlimited(text, units::seconds)
        .with_context(|| format!("'{text}' is not a duration; expected e.g. 90s, 5m, 3h, 2d or -1"))
}

/// Parses a size into bytes. A number without a unit counts in bytes, and -1 means no limit.
pub(super) fn bytes(text: &str) -> Result<i64> {
    or_unlimited(text, units::bytes)
        .with_context(|| format!("'{text}' is not a size; expected e.g. 512K, 10M, 1G or -1"))
}

fn or_unlimited(text: &str, parse: fn(&str) -> Result<u64, String>) -> Option<i64> {
    if UNLIMITED.contains(&text) { Some(-1) } else { parse(text).ok()?.try_into().ok() }
}

/// Returns the Unix time in milliseconds that lies the duration `--time` in the past. If `--now`
/// (milliseconds) is given, it replaces the system clock.
#[expect(
    clippy::disallowed_methods,
    reason = "a one-shot command is never simulated, so it reads the system clock"
)]
pub(super) fn time_ago(values: &Values) -> Result<i64> {
    let now = match values.find("now") {
        Some(_) => values.count("now")?,
        None => std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_millis().try_into()?,
    };
    let ago = seconds(values.get("time")?)?;
    ensure!(ago >= 0, "--time must be a duration before now, e.g. 2h");
    Ok(now.saturating_sub(ago.saturating_mul(1000)).max(0))
}

/// Converts "ledger:entry", "latest" or "earliest" into the REST API's JSON form of a message id.
pub(super) fn message_id(text: &str) -> Result<Value> {
    let (ledger, entry) = match text {
        "latest" => (i64::MAX, i64::MAX),
        "earliest" => (-1, -1),
        _ => {
            let wrong = || format!("'{text}' is not a message id; expected e.g. 12:0, earliest or latest");
            let (ledger, entry) = text.split_once(':').with_context(wrong)?;
            (ledger.parse().with_context(wrong)?, entry.parse().with_context(wrong)?)
        }
    };
    Ok(json!({"ledgerId": ledger, "entryId": entry, "partitionIndex": -1}))
}

/// Works like [`message_id`], and also accepts "ledger:entry:partition:index", as `client browse` prints it.
pub(super) fn full_message_id(text: &str) -> Result<Value> {
    let Ok(id) = text.parse::<Id>() else { return message_id(text) };
    let mut fields = message_id(&id.position.to_string())?;
    if let Some(index) = id.index {
        fields["batchIndex"] = index.into();
    }
    Ok(fields)
}

/// Parses an integer into a JSON request body.
pub(super) fn number(text: &str) -> Result<Value> {
    let number: i64 = text.parse().with_context(|| format!("'{text}' is not a whole number"))?;
    Ok(json!(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_understood_and_nonsense_is_not() {
        assert_eq!(
            ["30", "2m", "3h", "1d", "-1"].map(|text| seconds(text).unwrap()),
            [30, 120, 10_800, 86_400, -1]
        );
        assert_eq!(
            ["7", "2k", "1M", "1T", "-1"].map(|text| bytes(text).unwrap()),
            [7, 2048, 1 << 20, 1 << 40, -1]
        );
        assert_eq!(
            ["1y", "1w", "+5m", "1h30m"].map(|text| seconds(text).unwrap()),
            [31_536_000, 604_800, 300, 5400]
        );
        assert!(seconds("500ms").is_err() && seconds("5M").is_err());
        for nonsense in ["", "m", "1x", "-5", "-5m", "999999999999y", "é"] {
            assert!(seconds(nonsense).is_err(), "{nonsense}");
            assert!(bytes(nonsense).is_err(), "{nonsense}");
        }
    }
}
