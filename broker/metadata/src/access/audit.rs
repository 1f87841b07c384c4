//! Writes the audit log: one line for each change, with the caller, its address, and the values before and
//! after the change.

use std::collections::BTreeSet;

use bytes::Bytes;
use magnetar_common::telemetry::AUDIT;
use serde_json::{Map, Value, json};

use super::Caller;
use crate::namespace::Written;

/// Name fragments of sensitive properties. Strings nested under a property whose name contains one of these
/// are redacted.
const SECRETS: [&str; 7] =
    ["authenticationparameters", "credential", "key", "password", "properties", "secret", "token"];
/// The property that holds grants. It is never redacted, because its keys are role and topic names that could
/// match `SECRETS`.
const UNREDACTED_PROPERTY: &str = magnetar_broker_topic::policies::GRANTS;
/// Maximum logged size of the `before` field and of the `after` field. A record can be as large as a
/// megabyte.
const SIDE_BYTES_MAX: usize = 16 << 10;

/// Writes one audit log line. `outcome` is an HTTP status code or a single word.
pub fn log(caller: &Caller, from: &str, call: &str, outcome: &str, written: &[Written]) {
    let role = caller.principal();
    let proxy = caller.proxy();
    let [before, after] = before_and_after(written);
    let user = super::user_of(caller).filter(|user| Some(*user) != role);
    tracing::info!(target: AUDIT, role, user, proxy, from, call, %outcome, %before, %after);
}

/// Returns the changed values before and after the writes, as two JSON objects keyed by metadata key, with
/// secrets redacted.
fn before_and_after(written: &[Written]) -> [String; 2] {
    let json = |bytes: &Option<Bytes>| {
        bytes.as_ref().and_then(|bytes| serde_json::from_slice(bytes).ok()).unwrap_or_default()
    };
    let mut before = Map::new();
    let mut after = Map::new();
    for record in written {
        before.entry(&record.key).or_insert_with(|| json(&record.before));
        after.insert(record.key.clone(), json(&record.after));
    }
    drop_equal(&mut before, &mut after);
    [before, after].map(|mut side| {
        for record in side.values_mut() {
            hide_secrets(record, false);
        }
        let mut text = json!(side).to_string();
        if text.len() > SIDE_BYTES_MAX {
            // Only the grants are kept, so that a caller cannot hide a change of grants by padding the
            // record.
            for record in side.values_mut().filter_map(Value::as_object_mut) {
                record.retain(|name, _| name == UNREDACTED_PROPERTY);
                record.insert("…".into(), "…".into());
            }
            text = json!(side).to_string();
        }
        if text.len() > SIDE_BYTES_MAX {
            text.replace_range(text.floor_char_boundary(SIDE_BYTES_MAX).., "…");
        }
        text
    })
}

fn drop_equal(before: &mut Map<String, Value>, after: &mut Map<String, Value>) {
    for name in before.keys().cloned().collect::<BTreeSet<_>>() {
        match (before.get_mut(&name), after.get_mut(&name)) {
            (old, new) if old == new => drop((before.remove(&name), after.remove(&name))),
            (Some(Value::Object(old)), Some(Value::Object(new))) => drop_equal(old, new),
            _ => {}
        }
    }
}

fn hide_secrets(value: &mut Value, is_secret: bool) {
    match value {
        // A URL can contain a user name and password.
        Value::String(text) if is_secret || (text.contains("://") && text.contains('@')) => {
            *text = "…".into()
        }
        Value::Array(items) => {
            for item in items.iter_mut() {
                hide_secrets(item, is_secret);
            }
        }
        Value::Object(properties) => {
            for (name, value) in
                properties.iter_mut().filter(|(name, _)| is_secret || *name != UNREDACTED_PROPERTY)
            {
                let name = name.to_ascii_lowercase();
                hide_secrets(value, is_secret || SECRETS.iter().any(|part| name.contains(part)));
            }
        }
        _ => {}
    }
}
