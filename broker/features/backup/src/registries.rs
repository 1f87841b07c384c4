//! Keeps a restore from mixing two schema registries. Messages carry the ids of schemas, so an id must never get another one.

use std::collections::{BTreeMap, BTreeSet};

use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::records::routing_key;
use magnetar_common::topic_name::NamespaceName;
use serde_json::Value;

use super::definitions::{add_records, namespace_of_key};
use super::error::BackupError;

const SCHEMAS: &str = "registry-schemas";
const SETTINGS: &str = "registry-settings";
const KINDS: [&str; 3] = [SCHEMAS, SETTINGS, "registry-subjects"];

type Records = BTreeMap<String, Value>;

/// The records of one registry by their kinds and their encoded names.
type Registry<'a> = BTreeMap<(&'static str, &'a str), &'a Value>;

/// How the registry in the cluster relates to a saved one.
#[derive(PartialEq)]
enum Relation {
    /// It is empty, or has only a part of the saved records.
    Incomplete,
    /// It has used all the saved ids, and none of them for another schema.
    SameOrLater,
    Other,
}

fn registry_in<'a>(records: &'a Records, namespace: &NamespaceName) -> Registry<'a> {
    let mut registry = Registry::new();
    for kind in KINDS {
        let prefix = routing_key(namespace, kind, "");
        for (key, record) in records.range(prefix.clone()..) {
            let Some(name) = key.strip_prefix(&prefix) else { break };
            registry.insert((kind, name), record);
        }
    }
    registry
}

fn last_id(registry: &Registry<'_>) -> Option<u64> {
    let settings = registry.iter().find(|((kind, _), _)| *kind == SETTINGS);
    settings.and_then(|(_, record)| record["last_id"].as_u64())
}

async fn relation(
    node: &Node,
    saved: &Registry<'_>,
    namespace: &NamespaceName,
) -> Result<Relation, BackupError> {
    let mut records = Records::new();
    for kind in KINDS {
        add_records(node, routing_key(namespace, kind, "").trim_end_matches('/'), &mut records).await?;
    }
    let present = registry_in(&records, namespace);
    if present.len() < saved.len() && present.iter().all(|(key, record)| saved.get(key) == Some(record)) {
        return Ok(Relation::Incomplete);
    }
    let has_other_schema = present.iter().any(|(key, record)| {
        key.0 == SCHEMAS && saved.get(key).is_some_and(|saved| saved["definition"] != record["definition"])
    });
    if has_other_schema || last_id(&present) < last_id(saved) {
        return Ok(Relation::Other);
    }
    Ok(Relation::SameOrLater)
}

/// Returns the keys that must not be written, because their registry is up to date. Fails if a namespace has another registry.
pub(super) async fn keys_to_skip(node: &Node, records: &Records) -> Result<BTreeSet<String>, BackupError> {
    let mut skipped = BTreeSet::new();
    for namespace in BTreeSet::from_iter(records.keys().filter_map(|key| namespace_of_key(key))) {
        let saved = registry_in(records, &namespace);
        if saved.is_empty() {
            continue;
        }
        match relation(node, &saved, &namespace).await? {
            Relation::Incomplete => {}
            Relation::SameOrLater => {
                skipped.extend(saved.keys().map(|(kind, name)| routing_key(&namespace, kind, "") + name));
            }
            Relation::Other => {
                return Err(BackupError::Refused(format!(
                    "namespace {namespace} has another schema registry, whose ids would be mixed up with these; delete \
                     the namespace first, or use another one"
                )));
            }
        }
    }
    Ok(skipped)
}

/// Returns a warning if the registry of `to` lacks schemas that the messages of a topic of `from` may refer to.
pub(super) async fn missing_schemas(
    node: &Node,
    records: &Records,
    from: &NamespaceName,
    to: &NamespaceName,
) -> Result<Option<String>, BackupError> {
    let saved = registry_in(records, from);
    if saved.is_empty() || relation(node, &saved, to).await? == Relation::SameOrLater {
        return Ok(None);
    }
    Ok(Some(format!(
        "a single topic is restored without the schema registry of {from}, and {to} lacks its schemas; if the records \
         carry schema ids, restore the whole namespace"
    )))
}
