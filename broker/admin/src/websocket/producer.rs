//! Publishes the messages that arrive on a WebSocket, and responds to each when it is durable.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::response::Response;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::client::{Producer, ProducerEvent, ProducerOptions};
use magnetar_broker_core::session::RequestCharge;
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_topic::dispatch::key_hash;
use magnetar_common::net::Link;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_pulsar::{api, entry};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::id::MessageId;
use super::socket::{Closed, Received, Socket};
use super::{Endpoint, Partitioned, Upgrade, choice, reject};
use crate::Service;
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{Params, Topic};

/// Maximum number of messages without a response. The socket is not read while it is reached.
const IN_FLIGHT_MAX: usize = 1_000;

/// Time for which the messages of a closed socket may still wait for their topic.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum length of a producer's name and of a message's context.
const TEXT_BYTES_MAX: usize = 1_024;

/// Space for a message's key and properties, besides its payload.
const FIELDS_BYTES_MAX: usize = 64 << 10;

/// The error codes of Pulsar's WebSocket API.
#[derive(Clone, Copy, Debug)]
enum Cause {
    InvalidJson = 3,
    InvalidPayload = 7,
    NotStored = 8,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Message {
    payload: String,
    key: Option<String>,
    properties: Option<BTreeMap<String, String>>,
    context: Option<Value>,
    event_time: Option<Value>,
    deliver_at: Option<i64>,
    deliver_after_ms: Option<i64>,
}

/// A message that waits for its outcome.
struct InFlight {
    context: Option<Value>,
    partition: Option<u32>,
    /// A large message stays charged to its tenant while its topic is throttled.
    _charge: Option<Arc<RequestCharge>>,
}

type KeyHash = fn(&str) -> u32;

struct WebProducer {
    /// The producer of each partition, with the partition's number.
    producers: Vec<(Option<u32>, Producer)>,
    events: mpsc::UnboundedReceiver<ProducerEvent>,
    name: String,
    hash: KeyHash,
    /// The partition for the next message without a key, and the step by which it advances.
    turn: (usize, usize),
    next_tag: u64,
    /// The messages without a response, by their tags.
    in_flight: HashMap<u64, InFlight>,
}

fn java_hash(key: &str) -> u32 {
    key.encode_utf16().fold(0_u32, |hash, unit| hash.wrapping_mul(31).wrapping_add(unit.into())) & 0x7fff_ffff
}

pub(super) async fn open_producer(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    Extension(link): Extension<Link>,
    params: Params,
    upgrade: Upgrade,
) -> AdminResult<Response> {
    reject(&params, &["encryptionKeys", "initialSequenceId"], "use a client library")?;
    let hashes: [(&str, KeyHash); 2] =
        [("JavaStringHash", java_hash), ("Murmur3_32Hash", |key| key_hash(key.as_bytes()))];
    let hash = choice(&params, "hashingScheme", &hashes)?;
    let step = choice(&params, "messageRoutingMode", &[("RoundRobinPartition", 1), ("SinglePartition", 0)])?;
    let name = params.get("producerName").unwrap_or("websocket").to_owned();
    if name.len() > TEXT_BYTES_MAX {
        return Err(AdminError::bad_request(format!("producerName may have at most {TEXT_BYTES_MAX} bytes")));
    }
    let topic = Partitioned::of(&service, &caller, topic).await?;
    let (sender, events) = mpsc::unbounded_channel();
    let options = ProducerOptions {
        address: link.peer.clone(),
        client_version: "WebSocket".into(),
        ..Default::default()
    };
    let mut producers = Vec::new();
    for part in topic.parts() {
        let producer = Producer::open(&service.messaging, &part, options.clone(), sender.clone()).await?;
        producers.push((TopicName::partition(&part), producer));
    }
    let turn = (service.random.next_u64() as usize % producers.len(), step);
    let producer =
        WebProducer { producers, events, name, hash, turn, next_tag: 0, in_flight: HashMap::new() };
    let payer = service.sessions.payer_of_message(&topic.0).await;
    Ok(upgrade.accept(
        producer,
        topic,
        payer,
        service.config.max_message_bytes.div_ceil(3) * 4 + FIELDS_BYTES_MAX,
    ))
}

impl Endpoint for WebProducer {
    async fn serve(mut self, socket: &mut Socket) -> Result<Infallible, Closed> {
        let Err(closed) = self.exchange(socket).await;
        // A client may close without waiting for its receipts, and dropping the producers would discard its messages.
        let stored = async { while !self.in_flight.is_empty() && self.on_event_of_closed().await {} };
        tokio::select! {
        () = stored => {}
        () = socket.service.clock.sleep(DRAIN_TIMEOUT) => {}
        }
        Err(closed)
    }
}

impl WebProducer {
    /// Waits for the outcome of a message. Returns false if the topic has closed the producer.
    async fn on_event_of_closed(&mut self) -> bool {
        matches!(self.events.recv().await, Some(ProducerEvent::Outcome { tag, .. }) if self.in_flight.remove(&tag).is_some())
    }

    async fn exchange(&mut self, socket: &mut Socket) -> Result<Infallible, Closed> {
        loop {
            let response = tokio::select! {
                biased;
                event = self.events.recv() => self.on_event(event, &socket.service)?,
                received = socket.receive(), if self.in_flight.len() < IN_FLIGHT_MAX => {
                    let Err(rejection) = self.publish(received?, &socket.service).await else { continue };
                    rejection
                }
            };
            socket.send(&response).await?;
        }
    }
}

fn failure(node: &Node, cause: Cause, reason: impl ToString, context: Option<Value>) -> Value {
    node.meters.count_error("websocket", cause);
    let code = cause as u8;
    let reason = reason.to_string();
    let reason = &reason[..reason.floor_char_boundary(TEXT_BYTES_MAX)];
    json!({ "result": format!("send-error:{code}"), "errorCode": code, "errorMsg": reason, "context": context })
}

impl WebProducer {
    /// Sends one message to its partition. The error is the response for the client.
    async fn publish(&mut self, received: Received, node: &Node) -> Result<(), Value> {
        let mut message: Message = serde_json::from_slice(&received.bytes)
            .map_err(|error| failure(node, Cause::InvalidJson, error, None))?;
        let context = message.context.take();
        if context.as_ref().is_some_and(|context| context.to_string().len() > TEXT_BYTES_MAX) {
            let reason = format!("context may have at most {TEXT_BYTES_MAX} bytes");
            return Err(failure(node, Cause::InvalidJson, reason, None));
        }
        let chosen = message.key.as_deref().map_or(self.turn.0, |key| (self.hash)(key) as usize)
            % self.producers.len();
        let entry = self
            .entry(message, node)
            .map_err(|(cause, reason)| failure(node, cause, reason, context.clone()))?;
        self.turn.0 = (self.turn.0 + self.turn.1) % self.producers.len();
        let (partition, producer) = &mut self.producers[chosen];
        self.in_flight
            .insert(self.next_tag, InFlight { context, partition: *partition, _charge: received.charge });
        producer.send(self.next_tag, entry).await;
        self.next_tag += 1;
        Ok(())
    }

    fn entry(&self, message: Message, node: &Node) -> Result<Bytes, (Cause, String)> {
        let invalid = |error| (Cause::InvalidPayload, format!("the payload must be Base64: {error}"));
        let payload = BASE64_STANDARD.decode(&message.payload).map_err(invalid)?;
        let event_time = message.event_time.map(|time| {
            let from_text = || time.as_str().and_then(parse_time);
            time.as_u64()
                .or_else(from_text)
                .ok_or((Cause::InvalidJson, "eventTime must be an RFC 3339 time or ms since 1970".into()))
        });
        let now_ms = node.clock.unix_ms();
        let after =
            message.deliver_after_ms.filter(|ms| *ms > 0).map(|ms| now_ms.cast_signed().saturating_add(ms));
        let properties = message.properties.into_iter().flatten();
        let metadata = api::MessageMetadata {
            producer_name: self.name.clone(),
            sequence_id: self.next_tag,
            publish_time: now_ms,
            properties: properties.map(|(key, value)| api::KeyValue { key, value }).collect(),
            partition_key: message.key,
            event_time: event_time.transpose()?,
            deliver_at_time: message.deliver_at.filter(|at| *at > 0).or(after),
            ..Default::default()
        };
        let entry = entry::build(&metadata, &payload);
        let max = node.config.max_message_bytes;
        if entry.len() > max {
            node.note_above_limit("websocket", &self.name, entry.len());
            return Err((Cause::NotStored, format!("a message may have at most {max} bytes")));
        }
        Ok(entry)
    }

    fn on_event(&mut self, event: Option<ProducerEvent>, node: &Node) -> Result<Value, Closed> {
        let Some(ProducerEvent::Outcome { tag, result }) = event else {
            return Err(Closed::Failed("the topic has closed the producer; connect again".into()));
        };
        let InFlight { context, partition, .. } =
            self.in_flight.remove(&tag).expect("each message has one outcome");
        Ok(match result {
            Ok(stored) => {
                let id =
                    stored.position.map(|position| MessageId { partition, position, batch: None }.encode());
                json!({ "result": "ok", "errorCode": 0, "messageId": id, "schemaVersion": 0, "context": context })
            }
            Err(error) => failure(node, Cause::NotStored, error, context),
        })
    }
}

/// Parses a number of ms since 1970, or an RFC 3339 time.
fn parse_time(text: &str) -> Option<u64> {
    if let Ok(ms) = text.parse() {
        return Some(ms);
    }
    chrono::DateTime::parse_from_rfc3339(text).ok()?.timestamp_millis().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_keys_mean_what_they_mean_to_pulsars_java_client() {
        for text in [
            "3600500",
            "1970-01-01T01:00:00.5Z",
            "1970-01-01T02:30:00.500+01:30",
            "1970-01-01T00:00:00.5-01:00",
        ] {
            assert_eq!(parse_time(text), Some(3_600_500), "{text}");
        }
        assert_eq!(["", "noon", "éééé"].map(parse_time), [None; 3]);
        assert_eq!(java_hash("hello"), 99_162_322);
    }
}
