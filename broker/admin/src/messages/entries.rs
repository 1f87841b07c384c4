//! Serves single entries of a topic: peeked from a backlog, read by position, or found by publish time.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::convert::Infallible;

use axum::Json;
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use axum::response::IntoResponse;
use magnetar_broker_message::contents::open_within;
use magnetar_broker_message::{Entry, Expansion, Form};
use magnetar_broker_topic::timestamp::iso8601;
use magnetar_broker_topic::{
    Handle, InternalStats, LedgerInternalStats, PeekedEntry, StartPosition, TopicError,
};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_pulsar::api::MessageMetadata;
use magnetar_proto_pulsar::{entry, message};
use serde::Deserialize;
use serde_json::json;

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{InPath, JsonBody, Last, Params, Subscription, Topic};
use crate::http::responses::Payload;
use crate::http::routes::Requirement::Consume;
use crate::http::routes::{get, put};
use crate::http::{header_names, targets};
use crate::messages::message_id::{MessageId, MessagePosition};
use crate::{Routes, Service};

/// Maximum size of a response header value. A longer key, producer name or property set is omitted, because
/// an unread response keeps its headers in memory and HTTP clients accept less than this anyway.
const HEADER_BYTES_MAX: usize = 256 << 10;

/// Size of the chunks in which a payload is streamed, so that the HTTP server never copies the whole payload
/// into its own buffer.
const CHUNK_BYTES: usize = 64 << 10;

/// The subscription of a JMS queue. A `QueueBrowser` relies on a peek to create it, as in Apache Pulsar. A peek
/// creates no other subscription, because one with a mistyped name would keep messages for ever.
const JMS_QUEUE: &str = "jms-queue";

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/{tenant}/{namespace}/{topic}/subscription/{subscription}/position/{n}", get(Consume, peek))
        .route("/{tenant}/{namespace}/{topic}/ledger/{ledger}/entry/{entry}", get(Consume, read))
        .route("/{tenant}/{namespace}/{topic}/messageid/{unix_ms}", get(Consume, find_by_time))
        .route(
            "/{tenant}/{namespace}/{topic}/examinemessage",
            get(Consume, examine).query(&["initialPosition", "messagePosition"]),
        )
        .route("/{tenant}/{namespace}/{topic}/backlogSize", put(Consume, size_from))
}

#[derive(Deserialize)]
struct PositionPath {
    ledger: u64,
    entry: u64,
}

async fn peek(
    service: Service,
    Topic(topic): Topic,
    Subscription(subscription): Subscription,
    Last(n): Last<u64>,
) -> AdminResult<Payload> {
    let handle = targets::load(&service, &topic).await?;
    if subscription == JMS_QUEUE && service.may_create_subscription(&topic).await? {
        match handle.create_subscription(JMS_QUEUE, StartPosition::Earliest, BTreeMap::new()).await {
            Ok(()) | Err(TopicError::Exists(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let found = handle.peek_as(&subscription, n, Form::Uncompressed).await?;
    let entry = found.ok_or_else(|| AdminError::not_found(format!("message {n} of the backlog")))?;
    entry_response(&handle, entry).await
}

async fn read(
    service: Service,
    Topic(topic): Topic,
    InPath(PositionPath { ledger, entry }): InPath<PositionPath>,
) -> AdminResult<Payload> {
    let position = Position { ledger_id: LedgerId(ledger), entry_id: EntryId(entry) };
    let handle = targets::load(&service, &topic).await?;
    let found = handle.read_as(position, Form::Uncompressed).await?;
    entry_response(&handle, found.ok_or_else(|| AdminError::not_found(format!("entry {position}")))?).await
}

async fn find_by_time(
    service: Service,
    Topic(topic): Topic,
    Last(unix_ms): Last<u64>,
) -> AdminResult<Json<MessagePosition>> {
    let found = targets::load(&service, &topic).await?.find_by_time(unix_ms).await?;
    Ok(Json(MessagePosition::new(topic.partition(), found)))
}

/// Returns the n-th stored entry of a topic, counted from the earliest or the latest.
async fn examine(service: Service, Topic(topic): Topic, params: Params) -> AdminResult<Payload> {
    let from_latest = match params.get("initialPosition") {
        None | Some("latest") => true,
        Some("earliest") => false,
        Some(other) => {
            return Err(AdminError::precondition(format!(
                "invalid initialPosition {other}; use earliest or latest"
            )));
        }
    };
    let n = params.get("messagePosition").map_or(Ok(1), str::parse::<u64>);
    let n = n
        .map_err(|_| AdminError::precondition("messagePosition must be a whole number, starting at 1"))?
        .max(1);
    let handle = targets::load(&service, &topic).await?;
    let mut ledgers = ledgers(&handle.internal_stats().await?);
    if from_latest {
        ledgers.reverse();
    }
    let mut before = n - 1;
    for (ledger_id, entries, _) in ledgers {
        if before < entries {
            let entry_id = EntryId(if from_latest { entries - 1 - before } else { before });
            let found = handle.read_as(Position { ledger_id, entry_id }, Form::Uncompressed).await?;
            return entry_response(
                &handle,
                found.ok_or_else(|| AdminError::not_found(format!("message {n}")))?,
            )
            .await;
        }
        before -= entries;
    }
    Err(AdminError::not_found(format!("message {n}")))
}

/// Returns an estimate of the bytes stored from the given message to the end of the topic.
async fn size_from(
    service: Service,
    Topic(topic): Topic,
    body: JsonBody<MessageId>,
) -> AdminResult<Json<u64>> {
    let first = body.json()?.entry()?;
    let first = first.map_or(Position::new(LedgerId(0), EntryId::ZERO), |(position, _)| position);
    let stats = targets::load(&service, &topic).await?.internal_stats().await?;
    let from_there = |(ledger, entries, size): (LedgerId, u64, u64)| match ledger.cmp(&first.ledger_id) {
        Ordering::Less => 0,
        Ordering::Equal => size / entries.max(1) * entries.saturating_sub(first.entry_id.0),
        Ordering::Greater => size,
    };
    Ok(Json(ledgers(&stats).into_iter().map(from_there).sum()))
}

/// Returns the id, entry count and size in bytes of each ledger, oldest first.
fn ledgers(stats: &InternalStats) -> Vec<(LedgerId, u64, u64)> {
    let of = |ledger: &LedgerInternalStats| {
        Some((LedgerId::from_wire(ledger.ledger_id)?, ledger.entries, ledger.size))
    };
    let mut ledgers: Vec<_> = stats.ledgers.iter().filter_map(of).collect();
    // The open ledger has no totals in its metadata yet, so the current counters are used.
    if let Some((_, entries, size)) = ledgers.last_mut()
        && *entries == 0
    {
        *entries = stats.current_ledger_entries;
        *size = stats.current_ledger_size;
    }
    ledgers
}

/// Returns the number of messages in an entry.
pub(crate) fn messages_in(entry: &PeekedEntry) -> AdminResult<u32> {
    Ok(message::summarize_entry(&entry.headers_and_payload).map_err(AdminError::internal)?.num_messages)
}

/// Builds a response from an entry that was read as [`Form::Uncompressed`]: the payload becomes the body, and
/// the metadata becomes headers.
async fn entry_response(topic: &Handle, entry: Entry) -> AdminResult<Payload> {
    // A message is compressed before it is split, so one chunk is returned as it is stored.
    let is_chunk = entry.summary.chunk.as_ref().is_some_and(|chunk| chunk.total > 1);
    if !is_chunk && !Form::Uncompressed.fits(&entry) {
        return Err(AdminError::internal(
            "cannot decompress the message: its payload does not match its metadata, or is larger than 64 \
             MiB",
        ));
    }
    let payload = entry::split(&entry.bytes).map_err(AdminError::internal)?.payload;
    let describe = |entry: &Entry, expansion: &mut Expansion| {
        open_within(&entry.bytes, expansion).map(|(metadata, _)| headers(entry.position, &metadata))
    };
    let is_aborted = topic.is_aborted(entry.position).await?;
    let mut headers = topic.converter().await?.run(entry, describe).await?.map_err(AdminError::internal)?;
    if is_aborted {
        headers.insert("x-pulsar-txn-aborted", HeaderValue::from_static("true"));
    }
    headers.insert(header::CONTENT_LENGTH, payload.len().into());
    let starts = (0..payload.len()).step_by(CHUNK_BYTES);
    let pieces =
        starts.map(move |at| Ok::<_, Infallible>(payload.slice(at..payload.len().min(at + CHUNK_BYTES))));
    let body = axum::body::Body::from_stream(futures::stream::iter(pieces));
    Ok(Payload(header_names::with_pulsar_case((headers, body).into_response()).await))
}

fn headers(position: Position, metadata: &MessageMetadata) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    // A value that is not valid in an HTTP header, such as a key with a line break, is omitted.
    let mut set = |name: &'static str, value: String| {
        if value.len() <= HEADER_BYTES_MAX
            && let Ok(value) = HeaderValue::from_bytes(value.as_bytes())
        {
            headers.insert(HeaderName::from_static(name), value);
        }
    };
    set("x-pulsar-message-id", position.to_string());
    set("x-pulsar-producer-name", metadata.producer_name.clone());
    set("x-pulsar-sequence-id", metadata.sequence_id.to_string());
    set("x-pulsar-publish-time", iso8601(metadata.publish_time));
    if let Some(time) = metadata.event_time.filter(|time| *time > 0) {
        set("x-pulsar-event-time", iso8601(time));
    }
    if let Some(key) = &metadata.partition_key {
        set("x-pulsar-partition-key", key.clone());
        set("x-pulsar-partition-key-b64-encoded", metadata.partition_key_b64_encoded().to_string());
    }
    if let Some(count) = metadata.num_messages_in_batch {
        // Clients treat the payload as a batch if this header is present.
        set("x-pulsar-num-batch-message", count.to_string());
        set("x-pulsar-batch-size", metadata.uncompressed_size().to_string());
    }
    if let Some(cluster) = &metadata.replicated_from {
        set("x-pulsar-replicated-from", cluster.clone());
    }
    set("x-pulsar-is-encrypted", (!metadata.encryption_keys.is_empty()).to_string());
    set("x-pulsar-null-value", metadata.null_value().to_string());
    if let Some(kind) = metadata.marker_type {
        set("x-pulsar-marker-type", kind.to_string());
    }
    if !metadata.properties.is_empty() {
        let pairs = metadata.properties.iter().map(|property| (&property.key, &property.value));
        set("x-pulsar-property", ascii(&json!(pairs.collect::<BTreeMap<_, _>>()).to_string()));
    }
    headers
}

/// Escapes all non-ASCII characters in JSON text, because clients disagree on how to decode them in headers.
fn ascii(json: &str) -> String {
    let mut text = String::with_capacity(json.len());
    for letter in json.chars() {
        match letter {
            ' '..='~' => text.push(letter),
            _ => text.extend(letter.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}"))),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_in_a_header_is_ascii_and_the_same() {
        let properties = json!({"城市": "größe", "a": "line\nbreak \u{7f} 🦀"});
        let text = ascii(&properties.to_string());
        assert!(text.bytes().all(|byte| (b' '..=b'~').contains(&byte)), "{text}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&text).expect("JSON"), properties);
    }
}
