//! Reads a topic's offload policy from Pulsar's policies and from Kafka's topic settings.

use std::time::Duration;

use magnetar_broker_log::offload::OffloadPolicy;
use magnetar_common::topic_name::{SYSTEM_TENANT, TopicName};
use serde_json::{Map, Value};

use super::cleanup::{Configs, Setting, stored};

/// The property of a policy record that holds Pulsar's `OffloadPolicies` object.
pub const OFFLOAD_POLICIES: &str = "offload_policies";

/// The fields of that object that choose a store. The first one that is set counts.
pub(crate) const BUCKET_FIELDS: [&str; 3] =
    ["managedLedgerOffloadBucket", "s3ManagedLedgerOffloadBucket", "gcsManagedLedgerOffloadBucket"];

/// A limit that a namespace can set by itself, or as a field of the `OffloadPolicies` object.
#[derive(Clone, Copy)]
pub struct Limit {
    pub property: &'static str,
    pub field: &'static str,
}

pub const THRESHOLD_BYTES: Limit =
    Limit { property: "offload_threshold", field: "managedLedgerOffloadThresholdInBytes" };
pub const THRESHOLD_SECONDS: Limit =
    Limit { property: "offload_threshold_in_seconds", field: "managedLedgerOffloadThresholdInSeconds" };
pub const DELETION_LAG: Limit =
    Limit { property: "offload_deletion_lag_ms", field: "managedLedgerOffloadDeletionLagInMillis" };

pub const REMOTE_STORAGE: Setting = Setting { name: "remote.storage.enable", default: "false" };
pub const COPY_DISABLED: Setting = Setting { name: "remote.log.copy.disable", default: "false" };
pub const LOCAL_BYTES: Setting = Setting { name: "local.retention.bytes", default: "-2" };
pub const LOCAL_MS: Setting = Setting { name: "local.retention.ms", default: "-2" };

/// Returns the store that an `OffloadPolicies` object chooses.
pub fn chosen_store(policies: &Value) -> Option<&str> {
    BUCKET_FIELDS.iter().filter_map(|field| policies[field].as_str()).find(|bucket| !bucket.is_empty())
}

pub fn is_on(setting: Setting, configs: &Configs) -> bool {
    setting.text(configs).eq_ignore_ascii_case("true")
}

/// Reads the policy. The topic overrides the namespace field by field, and Kafka's settings override both.
pub(super) fn read(namespace: &Map<String, Value>, topic: &Map<String, Value>) -> OffloadPolicy {
    let objects = || [topic, namespace].into_iter().filter_map(|record| record.get(OFFLOAD_POLICIES));
    // The outer option says whether the limit is set. A negative value turns it off.
    let limit = |Limit { property, field }: Limit| {
        let values = objects().map(|object| &object[field]).chain(namespace.get(property));
        values.filter_map(Value::as_i64).next().map(|value| u64::try_from(value).ok())
    };
    let policy = OffloadPolicy {
        store: objects().find_map(chosen_store).map(str::to_owned),
        threshold_bytes: limit(THRESHOLD_BYTES).flatten(),
        threshold_age: limit(THRESHOLD_SECONDS).flatten().map(Duration::from_secs),
        deletion_lag: limit(DELETION_LAG)
            .map_or(OffloadPolicy::MANUAL.deletion_lag, |ms| ms.map(Duration::from_millis)),
        ..OffloadPolicy::MANUAL
    };
    let configs = stored(topic);
    if !is_on(REMOTE_STORAGE, &configs) {
        return policy;
    }
    // Without a local limit, the bookies keep a ledger for the whole retention, as Kafka's disks do.
    let local = |setting: Setting| u64::try_from(setting.number(&configs)).ok();
    OffloadPolicy {
        threshold_bytes: (!is_on(COPY_DISABLED, &configs)).then_some(0),
        threshold_age: None,
        deletion_lag: None,
        local_age: local(LOCAL_MS).map(Duration::from_millis),
        local_bytes: local(LOCAL_BYTES),
        ..policy
    }
}

/// Returns whether the topic is one of the brokers' own, which must work while an object store is unavailable.
pub fn stays_on_bookies(topic: &TopicName) -> bool {
    topic.namespace().tenant() == SYSTEM_TENANT || topic.local().starts_with("__")
}
