//! Sends the messages of a subscription or of a reader to a WebSocket, one at a time, and applies the client's
//! acknowledgements.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::response::Response;
use base64::prelude::{BASE64_STANDARD, Engine};
use futures::future::select_all;
use magnetar_broker_core::client::{ClientError, Consumer, ConsumerOptions};
use magnetar_broker_core::session::Payer;
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_topic::accounts::{Account, Charge, Purpose};
use magnetar_broker_topic::timestamp::iso8601;
use magnetar_broker_topic::{Acked, Acks, Delivery, InitialPosition, SubscriptionType, Timer, TopicError};
use magnetar_common::runtime::spawn_blocking;
use magnetar_common::topic_name::Domain;
use magnetar_proto_pulsar::message::summarize_entry;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::id::MessageId;
use super::pending::Pending;
use super::socket::{Closed, Socket};
use super::{Endpoint, Partitioned, Upgrade, choice, reject};
use crate::Service;
use crate::browse::{UnpackedEntry, UnpackedMessage};
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{Params, Subscription, Topic};

/// The default and the maximum of `receiverQueueSize`, as in Pulsar.
const WINDOW_MAX: u64 = 1_000;

/// Maximum number of messages that are fetched from all partitions ahead of the client's window.
const PREFETCH_MAX: usize = 100;

const COMMAND_BYTES_MAX: usize = 4 << 10;

/// Maximum uncompressed size of an entry that is unpacked on the connection's own task.
const INLINE_BYTES_MAX: u32 = 64 << 10;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Command {
    r#type: Option<String>,
    message_id: Option<String>,
    permit_messages: Option<u32>,
}

/// The settings of the flow to one client.
struct Flow {
    /// Maximum number of unacknowledged messages.
    window: usize,
    /// Number of messages that the client has asked for, if it pulls them.
    permits: Option<u64>,
    ack_timeout: Option<Duration>,
    redelivery_delay: Duration,
    /// Whether the client is a reader, whose acknowledgements only make room in its window.
    is_reader: bool,
    /// The message after which a reader starts.
    after: Option<MessageId>,
}

struct WebConsumer {
    /// The consumer of each partition, with the partition's number.
    consumers: Vec<(Option<u32>, Consumer)>,
    /// The permits that each consumer gets when the client pulls again. Until then, other consumers get the entries.
    withheld: Vec<u32>,
    /// The index of the consumer that is read first, which rotates so that none is starved.
    turn: usize,
    flow: Flow,
    pending: Pending,
    /// The unsent messages of the latest entry.
    unsent: Option<Unsent>,
    account: Account,
}

struct Unsent {
    consumer: usize,
    delivery: Delivery,
    entry: Arc<UnpackedEntry>,
    messages: Box<dyn Iterator<Item = (u32, UnpackedMessage)> + Send>,
    _charge: Charge,
}

fn number(params: &Params, name: &str, default: u64) -> AdminResult<u64> {
    let invalid = |_| AdminError::bad_request(format!("{name} must be a whole number"));
    params.get(name).map_or(Ok(default), |text| text.parse::<u32>().map(u64::from).map_err(invalid))
}

impl Flow {
    fn of(params: &Params) -> AdminResult<Flow> {
        let is_pulled = choice(params, "pullMode", &[("false", false), ("true", true)])?;
        let window = number(params, "receiverQueueSize", WINDOW_MAX)?.clamp(1, WINDOW_MAX) as usize;
        Ok(Flow {
            window: if is_pulled { usize::MAX } else { window },
            permits: is_pulled.then_some(0),
            ack_timeout: Some(Duration::from_millis(number(params, "ackTimeoutMillis", 0)?))
                .filter(|time| !time.is_zero()),
            redelivery_delay: Duration::from_millis(number(params, "negativeAckRedeliveryDelay", 60_000)?),
            is_reader: false,
            after: None,
        })
    }
}

pub(super) async fn open_consumer(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    Subscription(subscription): Subscription,
    params: Params,
    upgrade: Upgrade,
) -> AdminResult<Response> {
    use SubscriptionType::{Exclusive, Failover, KeyShared, Shared};
    reject(
        &params,
        &["maxRedeliverCount", "deadLetterTopic"],
        "set a dead-letter policy on the topic instead",
    )?;
    reject(&params, &["priorityLevel", "cryptoFailureAction"], "use a client library")?;
    let kinds = [Exclusive, Shared, Failover, KeyShared].map(|kind| (kind.name(), kind));
    let positions = [("Latest", InitialPosition::Latest), ("Earliest", InitialPosition::Earliest)];
    let options = ConsumerOptions {
        subscription,
        consumer_name: params.get("consumerName").map(str::to_owned),
        kind: choice(&params, "subscriptionType", &kinds)?,
        initial_position: choice(&params, "subscriptionInitialPosition", &positions)?,
        is_durable: choice(&params, "subscriptionMode", &[("Durable", true), ("NonDurable", false)])?,
        start: None,
    };
    let flow = Flow::of(&params)?;
    open(upgrade, Partitioned::of(&service, &caller, topic).await?, options, flow).await
}

pub(super) async fn open_reader(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    params: Params,
    upgrade: Upgrade,
) -> AdminResult<Response> {
    let invalid =
        || AdminError::bad_request("messageId must be earliest, latest or an id that this API has returned");
    let (initial_position, after) = match params.get("messageId").unwrap_or("latest") {
        "latest" => (InitialPosition::Latest, None),
        "earliest" => (InitialPosition::Earliest, None),
        id => (InitialPosition::Earliest, Some(MessageId::decode(id).ok_or_else(invalid)?)),
    };
    let flow = Flow { is_reader: true, after, ack_timeout: None, ..Flow::of(&params)? };
    let topic = Partitioned::of(&service, &caller, topic).await?;
    if after.is_some() && topic.1 > 0 {
        return Err(AdminError::bad_request(
            "a message id belongs to one partition; read that partition by its own name",
        ));
    }
    let options = ConsumerOptions {
        subscription: format!("reader-{:016x}", service.random.next_u64()),
        consumer_name: params.get("readerName").map(str::to_owned),
        kind: SubscriptionType::Exclusive,
        initial_position,
        is_durable: false,
        start: after.map(|id| id.position),
    };
    open(upgrade, topic, options, flow).await
}

async fn open(
    upgrade: Upgrade,
    topic: Partitioned,
    options: ConsumerOptions,
    flow: Flow,
) -> AdminResult<Response> {
    let parts = topic.parts();
    let mut consumers = Vec::new();
    let prefetch = match flow.permits {
        Some(_) => 0,
        // A non-persistent topic drops the messages for which a consumer has no permit.
        None if topic.0.domain() == Domain::NonPersistent => flow.window * parts.len(),
        None => flow.window.min(PREFETCH_MAX),
    };
    let withheld = vec![u32::from(flow.permits.is_some()); parts.len()];
    for part in &parts {
        let mut consumer = Consumer::subscribe(&upgrade.service.messaging, part, options.clone())
            .await
            .map_err(|error| match error {
                ClientError::Topic(TopicError::ConsumerBusy { .. }) => {
                    AdminError::conflict(error.to_string())
                }
                error => error.into(),
            })?;
        consumer.grant(prefetch.div_ceil(parts.len()) as u32);
        consumers.push((part.partition(), consumer));
    }
    let payer = Payer::new(Some(topic.0.namespace().tenant()), upgrade.admitted.session.caller());
    let account = upgrade.service.accounts.of_tenant(topic.0.namespace().tenant());
    let consumer = WebConsumer {
        account,
        consumers,
        withheld,
        turn: 0,
        flow,
        pending: Pending::default(),
        unsent: None,
    };
    Ok(upgrade.accept(consumer, topic, payer, COMMAND_BYTES_MAX))
}

impl Endpoint for WebConsumer {
    async fn serve(mut self, socket: &mut Socket) -> Result<Infallible, Closed> {
        let clock = Arc::clone(&socket.service.clock);
        let mut timer = Timer::new(Arc::clone(&clock));
        loop {
            timer.set(self.pending.deadline());
            let may_send = self.flow.permits != Some(0) && self.pending.has_room(self.flow.window);
            let held = self.unsent.as_ref().map(|unsent| unsent.consumer);
            let may_receive = may_send || !self.account.is_scarce(Purpose::Queues);
            let account = &self.account;
            let consumers = &mut self.consumers;
            let turn = self.turn;
            let entry = async move {
                if held.is_none() {
                    account.wait_for_room(Purpose::Responses).await;
                }
                next_entry(consumers, turn, held).await
            };
            let message = tokio::select! {
                biased;
                received = socket.receive() => self.on_command(&received?.bytes, clock.now())?,
                () = timer.expired() => {
                    self.redeliver_overdue(clock.now());
                    None
                }
                () = account.wait_for_room(Purpose::Responses), if may_send && self.unsent.is_some() => {
                    self.next_message(clock.now())?
                }
                (consumer, delivery) = entry, if may_receive || held.is_some() => {
                    self.turn = consumer + 1;
                    self.on_entry(consumer, delivery).await?;
                    None
                }
            };
            if let Some(message) = message {
                socket.send(&message).await?;
            }
        }
    }
}

/// Returns the next entry of any consumer, with that consumer's index. While an entry of the consumer `held` is unsent,
/// only returns `None` once that consumer is detached from its topic. Cancel-safe.
async fn next_entry(
    consumers: &mut [(Option<u32>, Consumer)],
    first: usize,
    held: Option<usize>,
) -> (usize, Option<Result<Delivery, ClientError>>) {
    if let Some(held) = held {
        consumers[held].1.detached().await;
        return (held, None);
    }
    let count = consumers.len();
    let first = first % consumers.len();
    let (before, from) = consumers.split_at_mut(first);
    let (delivery, index, _) =
        select_all(from.iter_mut().chain(before).map(|(_, consumer)| Box::pin(consumer.receive()))).await;
    ((first + index) % count, Some(delivery))
}

async fn unpack(account: &Account, consumer: usize, delivery: Delivery) -> Result<Unsent, Closed> {
    let bytes = delivery.bytes.clone();
    let uncompressed_bytes = summarize_entry(&bytes).map_or(0, |summary| summary.uncompressed_size);
    let _charge = account.charge(Purpose::Queues, bytes.len().max(uncompressed_bytes as usize));
    let entry = if uncompressed_bytes > INLINE_BYTES_MAX {
        spawn_blocking(move || UnpackedEntry::new(&bytes))
            .await
            .map_err(|error| Closed::Failed(error.to_string()))?
    } else {
        UnpackedEntry::new(&bytes)
    };
    let entry = Arc::new(entry);
    let messages = Box::new((0..).zip(UnpackedEntry::parts_of(Arc::clone(&entry))));
    Ok(Unsent { consumer, delivery, entry, messages, _charge })
}

impl WebConsumer {
    async fn on_entry(
        &mut self,
        consumer: usize,
        delivery: Option<Result<Delivery, ClientError>>,
    ) -> Result<(), Closed> {
        if let Some(delivery) = delivery {
            self.unsent = Some(
                unpack(&self.account, consumer, delivery.map_err(|error| Closed::Failed(error.to_string()))?)
                    .await?,
            );
        } else if let Some(stale) = self.unsent.take() {
            // The topic delivers the entry again in its proper order, if the subscription still needs it.
            self.consumers[consumer].1.grant(stale.messages.count() as u32);
        }
        Ok(())
    }

    fn redeliver_overdue(&mut self, now: Duration) {
        while let Some(id) = self.pending.pop_due(now) {
            if let Some(consumer) = self.consumer_of(id) {
                consumer.redeliver(id.position);
            }
        }
    }

    fn consumer_of(&self, id: MessageId) -> Option<&Consumer> {
        let index = if self.consumers.len() == 1 { 0 } else { id.partition? as usize };
        self.consumers
            .get(index)
            .filter(|(partition, _)| *partition == id.partition)
            .map(|(_, consumer)| consumer)
    }

    /// Applies a message from the client, and returns the response if it has one.
    fn on_command(&mut self, text: &[u8], now: Duration) -> Result<Option<Value>, Closed> {
        let invalid =
            |reason: &dyn ToString| Closed::Refused(format!("invalid command: {}", reason.to_string()));
        let command: Command = serde_json::from_slice(text).map_err(|error| invalid(&error))?;
        let id = || {
            command
                .message_id
                .as_deref()
                .and_then(MessageId::decode)
                .ok_or_else(|| invalid(&"it has no valid messageId"))
        };
        match command.r#type.as_deref() {
            None | Some("ack") => {
                let id = id()?;
                self.pending.remove(id);
                let target = self.consumer_of(id).zip(id.acked());
                let (consumer, acked) =
                    target.ok_or_else(|| invalid(&"the messageId is not one of this topic"))?;
                if !self.flow.is_reader {
                    consumer.acknowledge_unconfirmed(Acks { cumulative: false, entries: vec![acked] });
                }
            }
            Some("negativeAcknowledge") if !self.flow.is_reader => {
                self.pending.on_rejected(id()?, now + self.flow.redelivery_delay);
            }
            Some("permit") => {
                let more = command.permit_messages.ok_or_else(|| invalid(&"it has no permitMessages"))?;
                self.flow.permits = self.flow.permits.map(|permits| permits.saturating_add(more.into()));
                for ((_, consumer), withheld) in
                    self.consumers.iter_mut().zip(&mut self.withheld).filter(|_| more > 0)
                {
                    consumer.grant(std::mem::take(withheld));
                }
            }
            Some("isEndOfTopic") => {
                let is_at_end = self.unsent.is_none()
                    && self.consumers.iter().all(|(_, consumer)| consumer.has_reached_end());
                return Ok(Some(json!({ "endOfTopic": is_at_end })));
            }
            Some(other) => return Err(invalid(&format!("its type {other:?} is not supported"))),
        }
        Ok(None)
    }

    /// Takes the next message of the latest entry. Returns `None` if it is skipped, or if the entry has no more.
    fn next_message(&mut self, now: Duration) -> Result<Option<Value>, Closed> {
        let Some(Unsent { consumer, delivery, entry, messages, .. }) = &mut self.unsent else {
            return Ok(None);
        };
        let withheld = &mut self.withheld[*consumer];
        let (partition, consumer) = &mut self.consumers[*consumer];
        let Some((index, message)) = messages.next() else {
            if self.flow.is_reader {
                let entries =
                    vec![Acked { position: delivery.position, remaining: Vec::new(), batch_size: None }];
                consumer.acknowledge_unconfirmed(Acks { cumulative: true, entries });
            }
            self.unsent = None;
            return Ok(None);
        };
        if let Some(note) = message.note {
            return Err(Closed::Refused(format!(
                "message {} is {note}; consume it with a client library",
                delivery.position
            )));
        }
        let word = delivery.ack_set.get(index as usize / 64).copied().unwrap_or(0);
        if !delivery.ack_set.is_empty() && word >> (index % 64) & 1 == 0 {
            return Ok(None);
        }
        let id = MessageId {
            partition: *partition,
            position: delivery.position,
            batch: entry.batch_size().map(|size| (index, size)),
        };
        let is_before_start = |after: MessageId| {
            after.position == id.position && after.batch.is_none_or(|(last, _)| index <= last)
        };
        if self.flow.after.is_some_and(is_before_start) {
            consumer.grant(1);
            return Ok(None);
        }
        if self.flow.permits == Some(1) {
            *withheld += 1;
        } else {
            consumer.grant(1);
        }
        self.pending.on_sent(id, self.flow.ack_timeout.map(|timeout| now + timeout));
        self.flow.permits = self.flow.permits.map(|permits| permits - 1);
        let properties =
            Map::from_iter(message.metadata.properties.into_iter().map(|pair| (pair.key, pair.value.into())));
        let mut fields = json!({
            "messageId": id.encode(),
            "payload": BASE64_STANDARD.encode(&message.payload),
            "properties": properties,
            "publishTime": iso8601(entry.metadata.publish_time),
            "redeliveryCount": delivery.redelivery_count,
        });
        if let Some(key) = message.metadata.partition_key {
            fields["key"] = key.into();
        }
        if let Some(time) = message.metadata.event_time.filter(|time| *time > 0) {
            fields["eventTime"] = iso8601(time).into();
        }
        Ok(Some(fields))
    }
}
