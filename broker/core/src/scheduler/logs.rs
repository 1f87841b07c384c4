//! Names the holding logs, puts messages into them, and finds them again after a restart.

use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::access::{Caller, StoredCaller};
use magnetar_broker_metadata::cache::Cache;
use magnetar_broker_metadata::keyed_locks::KeyedLocks;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_metadata::namespace::internal_topics::{DELAYED_MESSAGES, HALF_MESSAGES};
use magnetar_broker_metadata::records::TIMED_TOPICS;
use magnetar_broker_topic::meters::Oversized;
use magnetar_broker_topic::{ENCRYPTION_REQUIRED, TopicError};
use magnetar_common::metadata::{Expect, Op};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::api::{KeyValue, MessageMetadata};
use magnetar_proto_pulsar::entry;
use serde_json::{Map, Value, json};

use super::Host;
use super::held::{ID, INCARNATION, SENDER, TARGET};
use super::lanes::WAITING_MAX;
use crate::client::ClientError;

/// The kind of the holding logs in the keys of their records. It is part of the stored format.
pub const HOLDING_LOGS: &str = "rocketmq";
const INACTIVITY_POLICY: &str = "inactive_topic_policies";
const PAGE_RECORDS: usize = 1_000;
/// The policies that limit a log's messages that are due and wait.
const UNACKNOWLEDGED_POLICIES: [&str; 2] =
    ["max_unacked_messages_per_consumer", "max_unacked_messages_per_subscription"];
/// Maximum number of half messages that wait for a producer's decision. Release 0.3.0 has stored this limit for every log.
const UNDECIDED_MAX: usize = 50_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Log {
    Delayed,
    Half,
}

impl Log {
    fn name(self) -> &'static str {
        match self {
            Log::Delayed => DELAYED_MESSAGES,
            Log::Half => HALF_MESSAGES,
        }
    }

    pub fn of(topic: &TopicName) -> Option<Log> {
        [Log::Delayed, Log::Half].into_iter().find(|log| log.name() == topic.local())
    }

    pub fn topic(self, namespace: &NamespaceName) -> TopicName {
        TopicName::new(Domain::Persistent, namespace.clone(), self.name()).expect("the name is a constant")
    }

    pub fn policies(self) -> Map<String, Value> {
        policies_with(if self == Log::Half { UNDECIDED_MAX } else { WAITING_MAX })
    }
}

/// The holding logs whose records this broker has seen, and their targets.
#[derive(Default)]
pub struct KnownLogs {
    /// The logs, each with the incarnation of a target. The deletion of a namespace removes the records, and also ends the
    /// incarnations of its topics, so an old entry is still true during an outage of the metadata store.
    seen: Cache<(TopicName, Option<u64>), ()>,
    /// Lets the first of many concurrent messages write the record.
    announcing: KeyedLocks<TopicName, ()>,
    /// The last known rules of each incarnation of a target, which apply while the metadata store is unavailable.
    targets: Cache<(TopicName, Option<u64>), TargetRules>,
}

/// The policies of a target that decide whether a message may be held for it.
#[derive(Clone, Copy)]
struct TargetRules {
    message_bytes_max: Option<usize>,
    requires_encryption: bool,
    requires_schema: bool,
    /// Whether the topic's own policy keeps it from being deleted as inactive.
    is_protected: bool,
}

impl KnownLogs {
    async fn rules_of(
        &self,
        node: &Node,
        target: &TopicName,
        incarnation: Option<u64>,
    ) -> Result<TargetRules, StoreError> {
        let read = async {
            let policies = node.policies.of(target).await?;
            let own = node.policies.own(target).await?;
            Ok(Some(TargetRules {
                message_bytes_max: policies.message_bytes_max,
                requires_encryption: policies.encryption_required,
                requires_schema: node.enforces_schema(target).await?,
                is_protected: policies.inactive.is_none() && own.contains_key(INACTIVITY_POLICY),
            }))
        };
        let known = (target.clone(), incarnation);
        let rules = node.reads.read_through(&self.targets, &known, Duration::ZERO, read).await?;
        Ok(rules.expect("the read returns rules for every topic"))
    }

    /// Writes the record by which brokers find a holding log after a restart.
    async fn announce(
        &self,
        node: &Node,
        log: &TopicName,
        incarnation: Option<u64>,
    ) -> Result<(), StoreError> {
        let known = (log.clone(), incarnation);
        let key = || key_of(log, HOLDING_LOGS);
        let is_announced = || async {
            let read = async { Ok(node.metadata.get(&key()).await?.map(drop)) };
            node.reads
                .read_through(&self.seen, &known, Duration::MAX, read)
                .await
                .map(|found| found.is_some())
        };
        if is_announced().await? {
            return Ok(());
        }
        let _turn = self.announcing.lock(log).await;
        while !is_announced().await? {
            announce(node, log, HOLDING_LOGS).await?;
        }
        Ok(())
    }
}

fn key_of(log: &TopicName, kind: &str) -> String {
    format!("{TIMED_TOPICS}/{}/{kind}/{}", log.namespace(), log.local())
}

/// Writes the record by which [`logs_of_this_broker`] finds a log of this kind, unless it exists.
pub async fn announce(node: &Node, log: &TopicName, kind: &str) -> Result<(), StoreError> {
    let key = key_of(log, kind);
    let value = Bytes::from(json!({ "format": format!("{kind}-holding-1") }).to_string());
    while node.metadata.get(&key).await?.is_none() {
        let op = Op::Put { key: key.clone(), value: value.clone(), expect: Expect::Missing, lease: None };
        node.store.write_routing(log.namespace(), op).await?;
    }
    Ok(())
}

/// Returns the policies of a log whose messages are released at their times. They keep the namespace's policies from delivering
/// or removing its entries early, and from throttling or rejecting its only consumer.
pub fn policies() -> Map<String, Value> {
    policies_with(WAITING_MAX)
}

fn policies_with(unacknowledged_max: usize) -> Map<String, Value> {
    let unlimited_rate = json!({ "dispatchThrottlingRateInMsg": -1, "dispatchThrottlingRateInByte": -1 });
    let mut policies = keeping_policies();
    policies.extend([
        ("retention_policies".into(), json!({ "retentionTimeInMinutes": 0, "retentionSizeInMB": 0 })),
        ("delayed_delivery_policies".into(), json!({ "active": true, "tickTime": 1_000 })),
        ("topicDispatchRate".into(), unlimited_rate.clone()),
        ("subscriptionDispatchRate".into(), unlimited_rate),
        ("subscription_types_enabled".into(), json!(["Shared"])),
    ]);
    for name in UNACKNOWLEDGED_POLICIES {
        policies.insert(name.into(), json!(unacknowledged_max));
    }
    policies
}

/// Gives a log of release 0.3.0 the limits of [`policies`]. With its own, one refusing target would soon hold up the others.
#[magnetar_common::boxed]
pub(super) async fn raise_limits(node: &Node, log: &TopicName) -> Result<(), StoreError> {
    let own = node.policies.own(log).await?;
    if with_raised_limits(&own) == *own {
        return Ok(());
    }
    node.store.update_topic_policies(log, |own| *own = with_raised_limits(own)).await
}

fn with_raised_limits(policies: &Map<String, Value>) -> Map<String, Value> {
    let mut raised = policies.clone();
    for name in UNACKNOWLEDGED_POLICIES {
        if policies.get(name) == Some(&json!(UNDECIDED_MAX)) {
            raised.insert(name.into(), json!(WAITING_MAX));
        }
    }
    raised
}

/// Returns the policies of a topic whose backlog no policy of its namespace may remove.
pub fn keeping_policies() -> Map<String, Value> {
    Map::from_iter([
        never_inactive(),
        ("message_ttl_in_seconds".into(), json!(0)),
        ("subscription_expiration_time_minutes".into(), json!(0)),
        ("compaction_threshold".into(), json!(0)),
        (
            "backlog_quota_map".into(),
            json!({ "destination_storage": { "limitSize": -1 }, "message_age": { "limitTime": -1 } }),
        ),
    ])
}

fn never_inactive() -> (String, Value) {
    (INACTIVITY_POLICY.into(), json!({ "deleteWhileInactive": false }))
}

/// Durably stores a message for `target` in a holding log, and returns its position there. The metadata has the time at which
/// the message is due. The message is dropped if the target no longer has this `incarnation` by then, and parked if
/// its `sender` has lost the permission.
pub async fn hold<H: Host>(
    host: &H,
    log: Log,
    target: &TopicName,
    incarnation: Option<u64>,
    sender: Option<&Caller>,
    mut metadata: MessageMetadata,
    payload: &[u8],
) -> Result<Position, H::Error> {
    let node = &host.messaging().node;
    let mut add = |key: &str, value| metadata.properties.push(KeyValue { key: key.into(), value });
    add(TARGET, target.local().to_owned());
    add(ID, node.random.next_u64().to_string());
    if let Some(incarnation) = incarnation {
        add(INCARNATION, incarnation.to_string());
    }
    if let Some(sender) = sender.filter(|sender| sender.principal().is_some()) {
        add(SENDER, serde_json::to_string(&StoredCaller::of(sender)).expect("a caller has only string keys"));
    }
    let entry = entry::build(&metadata, payload);
    let known = host.known_logs();
    let rules = known.rules_of(node, target, incarnation).await.map_err(ClientError::from)?;
    // The target would refuse the message only at its release, long after the producer has its receipt.
    if let Some(bytes_max) = rules.message_bytes_max.filter(|max| entry.len() > *max) {
        let bytes = entry.len();
        let setting = "the topic's maxMessageSize policy";
        node.note_oversized(Oversized {
            protocol: "any",
            subject: target.as_str(),
            bytes,
            bytes_max,
            setting,
        });
        return Err(ClientError::TooLarge { bytes, bytes_max }.into());
    }
    if rules.requires_encryption && metadata.encryption_keys.is_empty() {
        return Err(ClientError::from(TopicError::NotAllowed(ENCRYPTION_REQUIRED.into())).into());
    }
    // Messages are released by a producer without a schema.
    if rules.requires_schema {
        return Err(ClientError::SchemaRequired.into());
    }
    // A topic looks unused while its messages are held, and they would be dropped with it. Only the topic's own policy
    // also protects it from a later change of its namespace's.
    if !rules.is_protected && incarnation.is_some() {
        let keep = |own: &mut Map<String, Value>| own.extend([never_inactive()]);
        node.store
            .update_topic_policies(&target.without_partition(), keep)
            .await
            .map_err(ClientError::from)?;
        // This refreshes the last known rules, so that the next message needs no write during an outage.
        known.rules_of(node, target, incarnation).await.map_err(ClientError::from)?;
    }
    append(host, log, target, incarnation, entry).await
}

pub(super) async fn append<H: Host>(
    host: &H,
    log: Log,
    target: &TopicName,
    incarnation: Option<u64>,
    entry: Bytes,
) -> Result<Position, H::Error> {
    let log = log.topic(target.namespace());
    host.known_logs().announce(&host.messaging().node, &log, incarnation).await.map_err(ClientError::from)?;
    host.append(&log, entry).await
}

/// Returns the logs of one kind that this broker must keep open, so that their messages are released although no client uses them.
#[magnetar_common::boxed]
pub async fn logs_of_this_broker(node: &Node, kind: &str) -> Result<Vec<TopicName>, StoreError> {
    let prefix = format!("{TIMED_TOPICS}/");
    let mut last = None;
    let mut logs = Vec::new();
    loop {
        let page = node.metadata.scan(&prefix, last.as_deref(), PAGE_RECORDS).await?;
        for (key, _) in &page {
            let Some((namespace, name)) = key[prefix.len()..].rsplit_once('/') else { continue };
            let Some((namespace, _)) = namespace.rsplit_once('/').filter(|(_, own)| *own == kind) else {
                continue;
            };
            let Ok(log) = format!("persistent://{namespace}/{name}").parse() else { continue };
            if matches!(node.calls.owner_of(&log).await, Ok(None)) {
                logs.push(log);
            }
        }
        if page.len() < PAGE_RECORDS {
            return Ok(logs);
        }
        last = page.last().map(|(key, _)| key.clone());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::Ordering;

    use magnetar_broker_cluster::loading::Loader;
    use magnetar_broker_cluster::lookup::Owner;
    use magnetar_broker_metadata::config::BrokerConfig;
    use magnetar_broker_metadata::namespace::{ClusterData, bootstrap};
    use magnetar_broker_metadata::outages::unreadable::Unreadable;
    use magnetar_broker_topic::testing::World;

    use super::*;

    #[test]
    fn only_the_old_limits_of_a_log_are_raised() {
        assert_eq!(with_raised_limits(&policies_with(UNDECIDED_MAX)), policies());
        assert_eq!(with_raised_limits(&policies_with(7)), policies_with(7));
        assert_eq!(with_raised_limits(&Map::new()), Map::new());
    }

    #[tokio::test]
    async fn a_log_and_its_target_stay_known_in_an_outage_that_follows_a_change_of_policies() {
        let world = World::start().await;
        let config = BrokerConfig::default();
        let store = Arc::clone(&world.env.managed_ledgers.metadata);
        bootstrap(&store, &config.cluster, &ClusterData::default(), 1).await.unwrap();
        let metadata = Arc::new(Unreadable { store, is_down: false.into() });
        let environment = world.env.environment.clone();
        let loader = Arc::new(Loader(world.env.clone()));
        let node = Node::alone(config, metadata.clone(), environment, Owner::default(), loader);
        let log = Log::Half.topic(&NamespaceName::default_namespace());
        let target = "persistent://public/default/t".parse().unwrap();
        let logs = KnownLogs::default();
        logs.rules_of(&node, &target, Some(1)).await.unwrap();
        logs.announce(&node, &log, Some(1)).await.unwrap();

        node.policies.changes().note();
        metadata.is_down.store(true, Ordering::Relaxed);
        logs.announce(&node, &log, Some(1)).await.unwrap();
        logs.rules_of(&node, &target, Some(1)).await.unwrap();
        assert!(logs.announce(&node, &log, Some(2)).await.is_err());
    }
}
