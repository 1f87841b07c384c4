//! Holds messages back until they are due or their transaction is decided, and then appends them to their queues.
//!
//! Each namespace has two holding logs, which are internal topics with one subscription. An entry there is the message with the
//! name of its queue and a delivery time. A delayed or retried message is released at that time. For a half message that
//! time is the first check-back. A release appends the message and then acknowledges the held entry, so a crash between
//! the two steps stores the message twice, and nothing can lose it.

mod releasing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_core::namespace::Purpose;
use magnetar_broker_core::namespace::internal_topics::{DELAYED_MESSAGES, HALF_MESSAGES};
use magnetar_broker_core::records::TIMED_TOPICS;
use magnetar_broker_core::service::KeyedLocks;
use magnetar_broker_message::contents;
use magnetar_broker_message::selector::properties::find;
use magnetar_broker_topic::{Acked, Acks, Handle, StartPosition, TopicError, is_internal_cursor};
use magnetar_common::metadata::{Expect, Op};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_pulsar::api::{KeyValue, MessageMetadata};
use magnetar_proto_pulsar::entry;
use magnetar_proto_rocketmq::properties::ID;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use tokio::sync::oneshot;

pub(crate) use self::releasing::release_when_due;
use crate::calls::{Answer, Held, Work};
use crate::failure::{Kind, Outcome};
use crate::partition::Partition;
use crate::{Rocket, names};

/// These names are part of the stored format.
const SUBSCRIPTION: &str = "rocketmq";
const TARGET: &str = "rocketmq.target";
const INCARNATION: &str = "rocketmq.incarnation";

/// Interval between checks for holding logs that no broker has open.
const WAKE_INTERVAL: Duration = Duration::from_secs(3);
const PAGE_RECORDS: usize = 1_000;
/// Maximum number of a log's messages that are due and wait for their queue or for a producer's decision.
const DUE_MAX: u32 = 50_000;
/// Maximum number of half messages whose outcome is remembered after a check-back.
const CHECKED_MAX: usize = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Log {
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

    pub(crate) fn of(topic: &TopicName) -> Option<Log> {
        [Log::Delayed, Log::Half].into_iter().find(|log| log.name() == topic.local())
    }

    pub(crate) fn topic(self, namespace: &NamespaceName) -> TopicName {
        TopicName::new(Domain::Persistent, namespace.clone(), self.name()).expect("the name is a constant")
    }
}

/// The holding logs whose records this broker has seen, with the count of policy changes at that time.
#[derive(Default)]
pub(crate) struct Known(Mutex<(u64, BTreeSet<TopicName>)>);

/// Serializes the decisions about each held message, and remembers the newest ones that followed a check-back.
#[derive(Default)]
pub(crate) struct Deciding {
    turns: KeyedLocks<Position, ()>,
    /// The messages that were checked back, each with whether it was released once it is decided.
    checked: Mutex<BTreeMap<Position, Option<bool>>>,
}

impl Deciding {
    fn note_check_back(&self, position: Position) {
        let mut checked = self.checked.lock();
        checked.entry(position).or_default();
        if checked.len() > CHECKED_MAX {
            checked.pop_first();
        }
    }

    /// Returns whether the message was checked back, and then decided the other way.
    fn is_contradicted(&self, position: Position, releases: bool) -> bool {
        self.checked.lock().get(&position) == Some(&Some(!releases))
    }

    fn note_outcome(&self, position: Position, releases: bool) {
        if let Some(outcome) = self.checked.lock().get_mut(&position) {
            *outcome = Some(releases);
        }
    }
}

/// Returns the policies of a holding log. They keep the namespace's policies from delivering or removing its entries
/// early, and from throttling or rejecting its only consumer.
pub(crate) fn policies() -> Map<String, Value> {
    let unlimited_rate = json!({ "dispatchThrottlingRateInMsg": -1, "dispatchThrottlingRateInByte": -1 });
    Map::from_iter([
        ("retention_policies".into(), json!({ "retentionTimeInMinutes": 0, "retentionSizeInMB": 0 })),
        ("delayed_delivery_policies".into(), json!({ "active": true, "tickTime": 1_000 })),
        never_inactive(),
        ("max_unacked_messages_per_consumer".into(), json!(DUE_MAX)),
        ("max_unacked_messages_per_subscription".into(), json!(DUE_MAX)),
        ("topicDispatchRate".into(), unlimited_rate.clone()),
        ("subscriptionDispatchRate".into(), unlimited_rate),
        ("message_ttl_in_seconds".into(), json!(0)),
        ("subscription_expiration_time_minutes".into(), json!(0)),
        ("subscription_types_enabled".into(), json!(["Shared"])),
        ("compaction_threshold".into(), json!(0)),
        (
            "backlog_quota_map".into(),
            json!({ "destination_storage": { "limitSize": -1 }, "message_age": { "limitTime": -1 } }),
        ),
    ])
}

fn never_inactive() -> (String, Value) {
    ("inactive_topic_policies".into(), json!({ "deleteWhileInactive": false }))
}

/// Creates the subscription of a holding log, before anything is appended to it.
pub(crate) async fn prepare(topic: &Handle) -> Outcome {
    // Earlier releases let pattern consumers subscribe. Their subscriptions would keep every entry for ever.
    for name in topic.subscriptions().await? {
        if name != SUBSCRIPTION && !is_internal_cursor(&name) {
            topic.delete_subscription(&name, true).await?;
        }
    }
    match topic.copy_subscription(SUBSCRIPTION, StartPosition::Earliest, Default::default()).await {
        Ok(()) | Err(TopicError::Exists(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

impl Rocket {
    /// Durably stores a message for `target` in a holding log, and returns its place there.
    pub(crate) async fn hold(
        &self,
        log: Log,
        target: &TopicName,
        (mut metadata, body): (MessageMetadata, Bytes),
        due_ms: u64,
    ) -> Outcome<Held> {
        let topic = log.topic(target.namespace());
        self.announce_log(&topic).await?;
        // With the incarnation of a topic that was just replaced, the message would be dropped at its release.
        let incarnation = self.describe_anew(&target.without_partition()).await?.incarnation;
        let own = [
            Some((TARGET, target.local().to_owned())),
            incarnation.map(|number| (INCARNATION, number.to_string())),
        ];
        metadata
            .properties
            .extend(own.into_iter().flatten().map(|(key, value)| KeyValue { key: key.into(), value }));
        metadata.deliver_at_time = Some(due_ms.cast_signed());
        let entry = entry::build(&metadata, &body);
        let policies = self.service.policies.of(target).await?;
        // The queue would refuse the message only at its release, long after the producer has its receipt.
        if policies.message_bytes_max.is_some_and(|max| entry.len() > max) {
            return Err(
                Kind::TooLarge.because("the message is larger than the topic's maxMessageSize policy allows")
            );
        }
        // A topic looks unused while its messages are held, and they would be dropped with it.
        if policies.inactive.is_some() && incarnation.is_some() {
            let keep = |own: &mut Map<String, Value>| own.extend([never_inactive()]);
            self.service.store.update_topic_policies(&target.without_partition(), keep).await?;
        }
        let reply = self.call(&topic, Work::Append, entry).await?;
        if let Answer::Stored { place, .. } = reply.answer { Ok(place) } else { reply.unexpected() }
    }

    /// Writes the record by which brokers find a holding log after a restart.
    async fn announce_log(&self, topic: &TopicName) -> Outcome {
        // The deletion of a namespace removes the record, and counts as a change of policies.
        let changes = self.service.policies.changes().count();
        let is_known = {
            let known = self.state.holding.0.lock();
            known.0 == changes && known.1.contains(topic)
        };
        if is_known {
            return Ok(());
        }
        let key = format!("{TIMED_TOPICS}/{}/rocketmq/{}", topic.namespace(), topic.local());
        while self.service.metadata.get(&key).await?.is_none() {
            let op = Op::Put {
                key: key.clone(),
                value: json!({ "format": "rocketmq-holding-1" }).to_string().into(),
                expect: Expect::Missing,
                lease: None,
            };
            self.service.store.write_routing(topic.namespace(), op).await?;
        }
        let mut known = self.state.holding.0.lock();
        if known.0 != changes {
            *known = (changes, BTreeSet::new());
        }
        known.1.insert(topic.clone());
        Ok(())
    }

    /// Keeps the holding logs of this broker open, so that their messages are released although no client uses them.
    pub(crate) async fn keep_logs_open(&self) {
        loop {
            if let Err(error) = self.open_logs().await {
                tracing::debug!(%error, "could not list the holding logs of RocketMQ; retrying");
            }
            self.service.clock.sleep(WAKE_INTERVAL).await;
        }
    }

    async fn open_logs(&self) -> Outcome {
        let (prefix, mut last) = (format!("{TIMED_TOPICS}/"), None);
        loop {
            let page = self.service.metadata.scan(&prefix, last.as_deref(), PAGE_RECORDS).await?;
            for (key, _) in &page {
                let Some((namespace, name)) = key[prefix.len()..].split_once("/rocketmq/") else { continue };
                let Ok(topic) = format!("persistent://{namespace}/{name}").parse() else { continue };
                // A restore must have written the queues before messages are released to them.
                if self.state.partitions.get(&topic).is_none()
                    && matches!(self.service.relay_target(&topic).await, Ok(None))
                    && !magnetar_broker_core::backup::is_restoring(&self.service).await?
                    && let Err(error) = self.open(&topic, Purpose::Read).await
                {
                    tracing::debug!(%topic, %error, "could not open a holding log; retrying");
                }
            }
            if page.len() < PAGE_RECORDS {
                return Ok(());
            }
            last = page.last().map(|(key, _)| key.clone());
        }
    }
}

/// An entry of a holding log.
struct HeldMessage {
    position: Position,
    metadata: MessageMetadata,
    payload: Bytes,
    target: TopicName,
    /// The size of the stored entry.
    bytes: usize,
}

impl HeldMessage {
    /// Returns `None` for an entry that no broker has written.
    fn parse(log: &TopicName, position: Position, stored: &Bytes) -> Option<HeldMessage> {
        let (metadata, payload) = contents::open(stored).ok()?;
        let target =
            TopicName::new(Domain::Persistent, log.namespace().clone(), find(&metadata.properties, TARGET)?)
                .ok()?;
        names::topic(log.namespace(), target.without_partition().local()).ok()?;
        Some(HeldMessage { position, metadata, payload, target, bytes: stored.len() })
    }

    /// Returns `None` if the message was decided already, or has never existed.
    async fn read(log: &Partition, position: Position) -> Outcome<Option<HeldMessage>> {
        if log.topic.unacknowledged(SUBSCRIPTION, vec![position]).await?.pop().flatten().is_none() {
            return Ok(None);
        }
        let found = log.topic.read(position).await?.filter(|entry| entry.position == position);
        Ok(found.and_then(|entry| Self::parse(&log.name, position, &entry.headers_and_payload)))
    }

    fn property(&self, name: &str) -> Option<&str> {
        find(&self.metadata.properties, name)
    }

    /// Returns the entry for the message's queue.
    fn released(&self, now_ms: u64) -> Bytes {
        let mut metadata =
            MessageMetadata { deliver_at_time: None, publish_time: now_ms, ..self.metadata.clone() };
        metadata.properties.retain(|property| ![TARGET, INCARNATION].contains(&&*property.key));
        entry::build(&metadata, &self.payload)
    }

    /// Moves a committed half message to the log of delayed messages, which retries its release until the queue takes it.
    async fn release_later(&self, rocket: &Rocket) -> Outcome {
        let log = Log::Delayed.topic(self.target.namespace());
        rocket.announce_log(&log).await?;
        let metadata = MessageMetadata { deliver_at_time: None, ..self.metadata.clone() };
        rocket.call(&log, Work::Append, entry::build(&metadata, &self.payload)).await.map(drop)
    }

    /// Appends the message to its queue, unless that was deleted since the message was sent.
    async fn release(&self, rocket: &Rocket) -> Outcome {
        if self.has_target(rocket).await? {
            rocket.call(&self.target, Work::Append, self.released(rocket.service.clock.unix_ms())).await?;
        }
        Ok(())
    }

    /// Returns false if the message's queue was deleted since the message was sent.
    async fn has_target(&self, rocket: &Rocket) -> Outcome<bool> {
        let topic = self.target.without_partition();
        let incarnation = self.property(INCARNATION).and_then(|text| text.parse().ok());
        let mut described = rocket.describe(&topic).await;
        if !described.as_ref().is_ok_and(|described| described.incarnation == incarnation) {
            described = rocket.describe_within(&topic, Duration::ZERO).await;
        }
        match described {
            Ok(described) if described.incarnation == incarnation => Ok(true),
            Err(failure) if failure.kind != Kind::NoTopic => Err(failure),
            _ => {
                tracing::debug!(topic = %self.target, "dropping a held message, because its topic was deleted");
                Ok(false)
            }
        }
    }
}

fn position_of((ledger, entry): Held) -> Position {
    Position::new(LedgerId(ledger), EntryId(entry))
}

async fn acknowledge(log: &Partition, positions: &[Position]) -> Outcome {
    let entries = positions
        .iter()
        .map(|&position| Acked { position, remaining: Vec::new(), batch_size: None })
        .collect();
    Ok(log.topic.acknowledge_for(SUBSCRIPTION, Acks { cumulative: false, entries }).await?)
}

/// Returns the name of the topic for which a held message is meant.
pub(crate) async fn target_of(log: &Partition, held: Held) -> Outcome<String> {
    let found = HeldMessage::read(log, position_of(held))
        .await?
        .ok_or_else(|| Kind::NotFound.because("the message is not held any more"))?;
    Ok(found.target.without_partition().local().to_owned())
}

/// Releases or drops the held message with this id. Returns false if it was decided before.
#[magnetar_common::boxed]
pub(crate) async fn decide(
    rocket: &Rocket,
    log: &Arc<Partition>,
    held: Held,
    id: &str,
    releases: bool,
) -> Outcome<bool> {
    let (task, log, id, (sender, outcome)) =
        (rocket.clone(), Arc::clone(log), id.to_owned(), oneshot::channel());
    let decision = async move {
        let position = position_of(held);
        let _turn = log.deciding.turns.lock(&position).await;
        let Some(found) = HeldMessage::read(&log, position).await? else {
            if log.deciding.is_contradicted(position, releases) {
                let first = if releases { "rolled back" } else { "committed" };
                tracing::warn!(namespace = %log.name.namespace(), ?id, first, "a producer has contradicted the outcome of a half message; the first \
                     outcome stands; raise --rocketmq-check-interval above the time of a local transaction");
                task.service.meters.count_error("rocketmq", format_args!("ContradictingOutcome"));
            }
            return Ok(false);
        };
        if found.property(ID) != Some(&id) {
            return Err(Kind::Invalid.because("the held message has another id"));
        }
        // A commit must last although the queue is full, because its producer does not wait for a response.
        if releases && found.release(&task).await.is_err() {
            Box::pin(found.release_later(&task)).await?;
        }
        log.deciding.note_outcome(position, releases);
        acknowledge(&log, &[position]).await.map(|()| true)
    };
    // A caller that is cancelled between the two steps of a release would leave a duplicate.
    rocket.spawn(async move { drop(sender.send(decision.await)) });
    outcome.await.unwrap_or_else(|_| Err(Kind::Unavailable.because("the broker is shutting down")))
}
