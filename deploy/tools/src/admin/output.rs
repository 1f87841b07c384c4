//! Formats admin API responses as text tables or as JSON.

use magnetar_broker_admin::cluster::members::{BookieList, BrokerList};
use magnetar_broker_admin::cluster::pools::PoolList;
use magnetar_broker_admin::cluster::sizing::SizingStatus;
use magnetar_broker_admin::cluster::upgrade::UpgradeStatus;
use magnetar_broker_admin::readers::{Listing, Reset};
use magnetar_broker_admin::survey::Summary;
use magnetar_broker_cluster::calls::Gathered;
use magnetar_broker_maintenance::losses::{Census, Preview};
use magnetar_common::text::printable;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::{gathered, members, pools, readers, replicas, sizing, summary, upgrade};
use crate::output::aligned;

/// The output format of `magnetar admin`.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Output {
    /// Lists as one item per line; objects as columns or as names with values
    Table,
    /// The broker's JSON response, indented
    Json,
}

impl Output {
    /// Formats a response body for printing. A body that is not JSON is returned unchanged, except for
    /// trailing whitespace.
    pub(super) fn text(self, response: &str) -> String {
        let Ok(value) = serde_json::from_str::<Value>(response) else {
            return response.trim_end().to_owned();
        };
        match self {
            Output::Json => serde_json::to_string_pretty(&value).unwrap_or_else(|_| response.to_owned()),
            Output::Table => {
                if let Ok(found) = Summary::deserialize(&value) {
                    summary::table(&found)
                } else if let Ok(found) = Census::deserialize(&value) {
                    replicas::census(&found)
                } else if let Ok(found) = Preview::deserialize(&value) {
                    replicas::loss(&found)
                } else if let Ok(found) = Reset::deserialize(&value) {
                    readers::reset(&found)
                } else if let Ok(found) = Listing::deserialize(&value) {
                    readers::table(&found)
                } else if let Ok(found) = BrokerList::deserialize(&value) {
                    members::brokers(&found)
                } else if let Ok(found) = BookieList::deserialize(&value) {
                    members::bookies(&found)
                } else if let Ok(found) = PoolList::deserialize(&value) {
                    pools::table(&found)
                } else if let Ok(found) = SizingStatus::deserialize(&value) {
                    sizing::table(&found)
                } else if let Ok(found) = UpgradeStatus::deserialize(&value) {
                    upgrade::table(&found)
                } else if let Ok(found) = Gathered::deserialize(&value) {
                    gathered::connections(&found)
                } else if let Ok(found) = Gathered::deserialize(&value) {
                    gathered::refusals(&found)
                } else {
                    table(&value)
                }
            }
        }
    }
}

fn table(value: &Value) -> String {
    match value {
        Value::Array(items) if !items.is_empty() && items.iter().all(Value::is_object) => columns(items),
        Value::Array(items) => items.iter().map(plain).collect::<Vec<_>>().join("\n"),
        Value::Object(fields) => {
            let mut lines = Vec::new();
            flatten("", fields, &mut lines);
            aligned(&Vec::from_iter(lines.into_iter().map(|(name, value)| vec![name, value])))
        }
        _ => plain(value),
    }
}

/// Appends one (name, value) line per field. Fields of nested objects are named `outer.inner`.
fn flatten(prefix: &str, fields: &Map<String, Value>, lines: &mut Vec<(String, String)>) {
    for (name, value) in fields {
        let name = printable(name);
        let name = if prefix.is_empty() { name } else { format!("{prefix}.{name}") };
        match value {
            Value::Object(fields) if !fields.is_empty() => flatten(&name, fields, lines),
            Value::Array(items) if items.iter().any(Value::is_object) => {
                for (at, item) in items.iter().enumerate() {
                    match item {
                        Value::Object(fields) => flatten(&format!("{name}[{at}]"), fields, lines),
                        _ => lines.push((format!("{name}[{at}]"), plain(item))),
                    }
                }
            }
            _ => lines.push((name, plain(value))),
        }
    }
}

fn columns(rows: &[Value]) -> String {
    let mut head: Vec<&str> = Vec::new();
    for name in rows.iter().filter_map(Value::as_object).flat_map(Map::keys) {
        if !head.contains(&name.as_str()) {
            head.push(name);
        }
    }
    let cells = |row: &Value| {
        head.iter().map(|name| row.get(name).map_or_else(String::new, plain)).collect::<Vec<_>>()
    };
    let mut lines = vec![head.iter().map(|name| name.to_uppercase()).collect::<Vec<_>>()];
    lines.extend(rows.iter().map(cells));
    aligned(&lines)
}

fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => printable(text),
        Value::Null => "-".to_owned(),
        Value::Array(items) => items.iter().map(plain).collect::<Vec<_>>().join(","),
        _ => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_lines_columns_or_names_with_values() {
        for (response, expected) in [
            ("", ""),
            ("ok", "ok"),
            (r#"["a","b"]"#, "a\nb"),
            (r#"{"a":1,"bb":{"c":[1,2],"d":[{"e":null}]}}"#, "a          1\nbb.c       1,2\nbb.d[0].e  -"),
            (r#"[{"a":"x"},{"a":"yy","b":2}]"#, "A   B\nx\nyy  2"),
        ] {
            assert_eq!(Output::Table.text(response), expected, "{response}");
        }
        assert_eq!(Output::Json.text(r#"{"a":1}"#), "{\n  \"a\": 1\n}");
    }
}
