//! Consumes a holding log: releases the delayed messages that are due, and asks producers about undecided half messages.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::stream::{FuturesUnordered, StreamExt};
use magnetar_broker_core::client::{BatchWriter, Consumer, ConsumerOptions, ProducerOptions};
use magnetar_broker_log::failure_log::FailureLog;
use magnetar_broker_message::Expansion;
use magnetar_broker_topic::{InitialPosition, SubscriptionType, Timer};
use magnetar_common::crash_points::{self, CrashPoint};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::api::KeyValue;
use magnetar_proto_rocketmq::message::Place;
use magnetar_proto_rocketmq::properties::{FIRST_TOPIC, PRODUCER_GROUP};

use super::{HeldMessage, Log, SUBSCRIPTION, acknowledge};
use crate::calls::Work;
use crate::clients::{ClientCall, group_name};
use crate::failure::{Kind, Outcome};
use crate::names::{Physical, Source};
use crate::partition::Partition;
use crate::{Rocket, entries, names};

/// Maximum number of messages, and their size, that are being released or checked at a time.
const WORKING_MAX: usize = 256;
const WORKING_BYTES_MAX: usize = 8 << 20;
/// Delay before a failed step is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Number of check-backs after which a half message is given up. Only those that reach a producer count.
const CHECKS_MAX: u32 = 15;
/// Age at which a half message is given up although no producer of its group could be asked.
const HALF_AGE_MS_MAX: u64 = 72 * 3_600_000;

static RELEASE_FAILURES: FailureLog = FailureLog::new("release held messages of RocketMQ");

/// The delay until a message must be looked at again, and the number of its check-backs so far.
type Later = Option<(Duration, u32)>;

/// Runs until it is dropped.
pub(crate) async fn release_when_due(rocket: &Rocket, partition: &Partition, log: Log) {
    loop {
        let Err(error) = consume(rocket, partition, log).await;
        tracing::debug!(topic = %partition.name, %error, "could not consume a holding log; retrying");
        rocket.service.clock.sleep(RETRY_DELAY).await;
    }
}

async fn consume(rocket: &Rocket, partition: &Partition, log: Log) -> Outcome<Infallible> {
    let options = ConsumerOptions {
        subscription: SUBSCRIPTION.into(),
        consumer_name: Some("RocketMQ holding log".into()),
        kind: SubscriptionType::Shared,
        initial_position: InitialPosition::Earliest,
        is_durable: true,
        start: None,
    };
    let mut consumer =
        Consumer::attach(&rocket.service, &partition.name, partition.topic.clone(), options).await?;
    consumer.grant(WORKING_MAX as u32);
    // The subscription's limit on unacknowledged messages bounds the map.
    let mut later = BTreeMap::<(Duration, Position), u32>::new();
    let (mut working, mut working_bytes, mut timer) =
        (FuturesUnordered::new(), 0, Timer::new(rocket.service.clock.clone()));
    // The due messages of each queue that wait for the release of its earlier ones.
    let mut lanes = BTreeMap::<TopicName, Vec<HeldMessage>>::new();
    let mut releasing = FuturesUnordered::new();
    let mut in_lanes = 0;
    let begin = |position, stored: Option<Bytes>, checks| async move {
        // A message that must be read again may be of any size.
        let bytes = stored.as_ref().map_or(WORKING_BYTES_MAX / 16, Bytes::len);
        let outcome = handle(rocket, partition, log, position, stored, checks).await;
        let failed = |error| {
            RELEASE_FAILURES.failed(rocket.now(), partition.name.as_str(), &error);
            Some((RETRY_DELAY, checks))
        };
        (position, bytes, outcome.unwrap_or_else(failed))
    };
    loop {
        let has_room = working.len() + in_lanes < WORKING_MAX && working_bytes < WORKING_BYTES_MAX;
        timer.set(later.keys().next().map(|(at, _)| *at).filter(|_| has_room));
        tokio::select! {
            biased;
            Some((position, bytes, again)) = working.next() => {
                working_bytes -= bytes;
                later.extend(Later::map(again, |(delay, checks)| ((rocket.now() + delay, position), checks)));
            }
            Some(Released { target, messages, bytes, failed }) = releasing.next() => {
                in_lanes -= messages;
                working_bytes -= bytes;
                later.extend(failed.into_iter().map(|position| ((rocket.now() + RETRY_DELAY, position), 0)));
                if let Some(next) = lanes.remove(&target).filter(|next| !next.is_empty()) {
                    lanes.insert(target, Vec::new());
                    releasing.push(release_in_order(rocket, partition, next));
                }
            }
            delivery = consumer.receive(), if has_room => {
                let delivery = delivery?;
                consumer.grant(1);
                let parsed = HeldMessage::parse(&partition.name, delivery.position, &delivery.bytes);
                let Some(found) = parsed.filter(|_| log == Log::Delayed) else {
                    working_bytes += delivery.bytes.len();
                    working.push(begin(delivery.position, Some(delivery.bytes), 0));
                    continue;
                };
                in_lanes += 1;
                working_bytes += found.bytes;
                if let Some(lane) = lanes.get_mut(&found.target) {
                    lane.push(found);
                } else {
                    lanes.insert(found.target.clone(), Vec::new());
                    releasing.push(release_in_order(rocket, partition, vec![found]));
                }
            }
            () = timer.expired() => {
                if let Some(((_, position), checks)) = later.pop_first() {
                    working_bytes += WORKING_BYTES_MAX / 16;
                    working.push(begin(position, None, checks));
                }
            }
        }
    }
}

/// The outcome of [`release_in_order`].
struct Released {
    target: TopicName,
    messages: usize,
    bytes: usize,
    failed: Vec<Position>,
}

/// Releases due messages of one queue in their order.
async fn release_in_order(rocket: &Rocket, partition: &Partition, due: Vec<HeldMessage>) -> Released {
    let mut released = Released {
        target: due[0].target.clone(),
        messages: due.len(),
        bytes: due.iter().map(|found| found.bytes).sum(),
        failed: due.iter().map(|found| found.position).collect(),
    };
    let mut turns = Vec::new();
    for found in &due {
        turns.push(partition.deciding.turns.lock(&found.position).await);
    }
    let mut done = Vec::new();
    let appended = append_in_order(rocket, partition, &due, &mut done).await;
    if !done.is_empty() {
        crash_points::reached(CrashPoint::HeldMessageReleased).await;
    }
    let acknowledged = acknowledge(partition, &done).await;
    if acknowledged.is_ok() {
        released.failed.retain(|position| !done.contains(position));
    }
    if let Err(error) = appended.and(acknowledged) {
        RELEASE_FAILURES.failed(rocket.now(), partition.name.as_str(), &error);
    }
    released
}

/// Appends messages to their queue, and adds to `done` each that needs no retry.
async fn append_in_order(
    rocket: &Rocket,
    partition: &Partition,
    due: &[HeldMessage],
    done: &mut Vec<Position>,
) -> Outcome {
    let positions = due.iter().map(|found| found.position).collect();
    let mut wanted = Vec::new();
    for (found, left) in due.iter().zip(partition.topic.unacknowledged(SUBSCRIPTION, positions).await?) {
        if left.is_some() && found.has_target(rocket).await? {
            wanted.push(found);
        } else {
            done.push(found.position);
        }
    }
    // The first append creates and indexes the queue if necessary, and fails quickly if it is unavailable.
    let Some((first, rest)) = wanted.split_first() else { return Ok(()) };
    first.release(rocket).await?;
    done.push(first.position);
    let now_ms = rocket.service.clock.unix_ms();
    let mut writer = BatchWriter::new(&rocket.service, ProducerOptions::default());
    let outcomes =
        writer.write(rest.iter().map(|found| (found.target.clone(), found.released(now_ms))).collect()).await;
    writer.close().await;
    done.extend(
        rest.iter().zip(&outcomes).filter(|(_, outcome)| outcome.is_ok()).map(|(found, _)| found.position),
    );
    outcomes.into_iter().try_for_each(|outcome| outcome.map(drop)).map_err(Into::into)
}

async fn handle(
    rocket: &Rocket,
    partition: &Partition,
    log: Log,
    position: Position,
    stored: Option<Bytes>,
    checks: u32,
) -> Outcome<Later> {
    let turn = partition.deciding.turns.lock(&position).await;
    if partition.topic.unacknowledged(SUBSCRIPTION, vec![position]).await?.pop().flatten().is_none() {
        return Ok(None);
    }
    let stored = match stored {
        Some(stored) => stored,
        None => {
            partition
                .topic
                .read(position)
                .await?
                .ok_or_else(|| Kind::Unavailable.because("the entry cannot be read"))?
                .headers_and_payload
        }
    };
    let now_ms = rocket.service.clock.unix_ms();
    match HeldMessage::parse(&partition.name, position, &stored) {
        None => {
            tracing::warn!(topic = %partition.name, %position, "skipping an entry that no broker has written; only brokers may write to this topic")
        }
        Some(found) if log == Log::Delayed => {
            found.release(rocket).await?;
            crash_points::reached(CrashPoint::HeldMessageReleased).await;
        }
        Some(found)
            if checks >= CHECKS_MAX
                || now_ms > found.metadata.publish_time.saturating_add(HALF_AGE_MS_MAX) =>
        {
            give_up(rocket, found).await?
        }
        Some(found) => {
            partition.deciding.note_check_back(position);
            drop(turn);
            let checks = checks + u32::from(check_back(rocket, partition, &found, stored).await?);
            return Ok(Some((rocket.timing().check_interval, checks)));
        }
    }
    acknowledge(partition, &[position]).await.map(|()| None)
}

/// Asks a producer of the message's group for its outcome. Returns false if none is connected.
async fn check_back(
    rocket: &Rocket,
    partition: &Partition,
    found: &HeldMessage,
    stored: Bytes,
) -> Outcome<bool> {
    let decode =
        |stored: &Bytes, expansion: &mut Expansion| entries::decode(stored, expansion).pop().flatten();
    let Some(mut message) = partition.topic.converter().await?.run(stored, decode).await? else {
        return Ok(false);
    };
    message.stored_ms = found.metadata.publish_time;
    let (topic, held) =
        (found.target.without_partition(), (found.position.ledger_id.0, found.position.entry_id.0));
    let physical_offset = Physical { source: Source::Half, number: held.0 }.encode();
    let place = Place {
        topic: topic.local(),
        queue: found.target.partition().unwrap_or(0),
        offset: held.1,
        physical_offset,
        host: rocket.addresses().in_ids,
    };
    let mut encoded = BytesMut::new();
    message.put(&place, &mut encoded);
    let group = group_name(topic.namespace(), found.property(PRODUCER_GROUP).unwrap_or_default());
    Ok(rocket
        .call_a_client(ClientCall::CheckBack { group, topic: topic.to_string(), held }, encoded.freeze())
        .await
        .is_some())
}

/// Moves an undecided half message to a topic where an operator can find it.
async fn give_up(rocket: &Rocket, mut found: HeldMessage) -> Outcome {
    let (topic, undecided) =
        (found.target.without_partition(), names::topic(found.target.namespace(), names::UNDECIDED)?);
    found.metadata.properties.push(KeyValue { key: FIRST_TOPIC.into(), value: topic.local().into() });
    rocket.call(&undecided, Work::Append, found.released(rocket.service.clock.unix_ms())).await?;
    tracing::warn!(%topic, moved_to = %undecided, "no producer has decided a half message; giving it up");
    Ok(())
}
