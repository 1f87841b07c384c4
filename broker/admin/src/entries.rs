//! Single entries: peeked from a backlog, read by position, found by time.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use axum::Json;
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use magnetar_broker_message::compression::inflate;
use magnetar_broker_topic::timestamp::iso8601;
use magnetar_broker_topic::{InternalStats, LedgerInternalStats, PeekedEntry};
use magnetar_proto::ids::{EntryId, LedgerId, Position};
use magnetar_proto::pulsar::api::MessageMetadata;
use magnetar_proto::pulsar::entry;
use prost::Message;
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::{AdminError, AdminResult};
use super::extract::{Body, InPath, Last, Params, Subscription, Topic};
use super::message_id::MessageId;
use super::routes::Need::Consume;
use super::routes::{get, put};
use super::{Routes, Service, header_names, message_id, targets};

pub(super) fn routes() -> Routes {
    Routes::new()
        .route("/{tenant}/{namespace}/{topic}/subscription/{subscription}/position/{n}", get(Consume, peek))
        .route("/{tenant}/{namespace}/{topic}/ledger/{ledger}/entry/{entry}", get(Consume, read))
        .route("/{tenant}/{namespace}/{topic}/messageid/{unix_ms}", get(Consume, find_by_time))
        .route("/{tenant}/{namespace}/{topic}/examinemessage", get(Consume, examine))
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
) -> AdminResult<Response> {
    let found = targets::load(&service, &topic).await?.peek(&subscription, n).await?;
    let entry = found.ok_or_else(|| AdminError::not_found(format!("message {n} of the backlog")))?;
    answer(entry).await
}

async fn read(
    service: Service,
    Topic(topic): Topic,
    InPath(PositionPath { ledger, entry }): InPath<PositionPath>,
) -> AdminResult<Response> {
    let position = Position { ledger_id: LedgerId(ledger), entry_id: EntryId(entry) };
    let found = targets::load(&service, &topic).await?.read(position).await?;
    answer(found.ok_or_else(|| AdminError::not_found(format!("entry {position}")))?).await
}

async fn find_by_time(
    service: Service,
    Topic(topic): Topic,
    Last(unix_ms): Last<u64>,
) -> AdminResult<Json<Value>> {
    let found = targets::load(&service, &topic).await?.find_by_time(unix_ms).await?;
    Ok(Json(message_id::to_json(&topic, found)))
}

/// The n-th message from one end of what is stored.
async fn examine(service: Service, Topic(topic): Topic, params: Params) -> AdminResult<Response> {
    let from_latest = match params.get("initialPosition") {
        None | Some("latest") => true,
        Some("earliest") => false,
        Some(other) => {
            return Err(AdminError::precondition(format!(
                "{other} is no end of a topic; use earliest or latest"
            )));
        }
    };
    let n = params.get("messagePosition").map_or(Ok(1), str::parse::<u64>);
    let n = n.map_err(|_| AdminError::precondition("messagePosition is a whole number from 1"))?.max(1);
    let handle = targets::load(&service, &topic).await?;
    let mut ledgers = ledgers(&handle.internal_stats().await?);
    if from_latest {
        ledgers.reverse();
    }
    let mut before = n - 1;
    for (ledger_id, entries, _) in ledgers {
        if before < entries {
            let entry_id = EntryId(if from_latest { entries - 1 - before } else { before });
            let found = handle.read(Position { ledger_id, entry_id }).await?;
            return answer(found.ok_or_else(|| AdminError::not_found(format!("message {n}")))?).await;
        }
        before -= entries;
    }
    Err(AdminError::not_found(format!("message {n}")))
}

/// About how many bytes are stored from a message on.
async fn size_from(service: Service, Topic(topic): Topic, body: Body) -> AdminResult<Json<u64>> {
    let first = body.json::<MessageId>()?.entry()?;
    let first = first.map_or(Position::new(LedgerId(0), EntryId::ZERO), |(position, _)| position);
    let stats = targets::load(&service, &topic).await?.internal_stats().await?;
    let from_there = |(ledger, entries, size): (LedgerId, u64, u64)| match ledger.cmp(&first.ledger_id) {
        Ordering::Less => 0,
        Ordering::Equal => size / entries.max(1) * entries.saturating_sub(first.entry_id.0),
        Ordering::Greater => size,
    };
    Ok(Json(ledgers(&stats).into_iter().map(from_there).sum()))
}

/// Each with its entries and bytes, oldest first.
fn ledgers(stats: &InternalStats) -> Vec<(LedgerId, u64, u64)> {
    let of = |ledger: &LedgerInternalStats| {
        Some((LedgerId::from_wire(ledger.ledger_id)?, ledger.entries, ledger.size))
    };
    let mut ledgers: Vec<_> = stats.ledgers.iter().filter_map(of).collect();
    // The one in use has no end yet.
    if let Some((_, entries, size)) = ledgers.last_mut()
        && *entries == 0
    {
        (*entries, *size) = (stats.current_ledger_entries, stats.current_ledger_size);
    }
    ledgers
}

/// How many messages an entry holds.
pub(super) fn messages_in(entry: &PeekedEntry) -> AdminResult<u32> {
    let parts = entry::split(&entry.headers_and_payload).map_err(AdminError::internal)?;
    let metadata = MessageMetadata::decode(parts.metadata).map_err(AdminError::internal)?;
    Ok(u32::try_from(metadata.num_messages_in_batch()).unwrap_or(1))
}

/// The payload (of a batch all of it), decompressed unless it is encrypted; the metadata becomes headers.
async fn answer(peeked: PeekedEntry) -> AdminResult<Response> {
    let parts = entry::split(&peeked.headers_and_payload).map_err(AdminError::internal)?;
    let metadata = MessageMetadata::decode(parts.metadata).map_err(AdminError::internal)?;
    let headers = headers(peeked.position, &metadata);
    let payload = match metadata.encryption_keys.is_empty() {
        true => inflate(metadata.compression(), &parts.payload, metadata.uncompressed_size()),
        false => Some(parts.payload),
    };
    let payload = payload.ok_or_else(|| AdminError::internal("the payload is not what its metadata says"))?;
    Ok(header_names::as_told((headers, payload).into_response()).await)
}

fn headers(position: Position, metadata: &MessageMetadata) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    // What cannot be in a header (line breaks in a key, say) is left out.
    let mut set = |name: &'static str, value: String| {
        if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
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
        // Its presence tells that the payload is a batch.
        set("x-pulsar-num-batch-message", count.to_string());
        set("x-pulsar-batch-size", metadata.uncompressed_size().to_string());
    }
    set("x-pulsar-is-encrypted", (!metadata.encryption_keys.is_empty()).to_string());
    set("x-pulsar-null-value", metadata.null_value().to_string());
    if !metadata.properties.is_empty() {
        let pairs = metadata.properties.iter().map(|property| (&property.key, &property.value));
        set("x-pulsar-property", ascii(&json!(pairs.collect::<BTreeMap<_, _>>()).to_string()));
    }
    headers
}

/// Escapes everything but ASCII: clients decode other characters in headers differently.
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
        assert_eq!(serde_json::from_str::<Value>(&text).expect("JSON"), properties);
    }
}
