//! Computes a scalable topic's statistics by summing those of its segments, under Pulsar 5's field names.

use magnetar_broker_metadata::scalable::Segment;
use magnetar_broker_scalable::{Order, order, order_all};
use magnetar_broker_topic::timestamp::iso8601;
use magnetar_broker_topic::{TopicStats, is_internal_cursor};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::Service;
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{InPath, Topic};
use crate::http::responses::JsonOf;
use crate::topics::scalable::record;

/// Pairs of an output field and the segment stats field that is summed into it.
type Sums = [(&'static str, &'static str)];

const RATES: &Sums = &[
    ("msgRateIn", "msgRateIn"),
    ("byteRateIn", "msgThroughputIn"),
    ("msgRateOut", "msgRateOut"),
    ("byteRateOut", "msgThroughputOut"),
];
const SIZES: &Sums = &[("storageSize", "storageSize"), ("backlogSize", "backlogSize")];
const SUBSCRIPTION_SUMS: &Sums = &[
    ("msgBacklog", "msgBacklog"),
    ("backlogSize", "backlogSize"),
    ("unackedMessages", "unackedMessages"),
    ("msgRateOut", "msgRateOut"),
    ("byteRateOut", "msgThroughputOut"),
];
const SUBSCRIPTION_TOTAL_SUMS: &Sums =
    &[("msgRateRedeliver", "msgRateRedeliver"), ("messageAckRate", "messageAckRate")];
const CONSUMER_SUMS: &Sums = &[
    ("msgRateOut", "msgRateOut"),
    ("byteRateOut", "msgThroughputOut"),
    ("unackedMessages", "unackedMessages"),
    ("availablePermits", "availablePermits"),
];
const CLIENT_FIELDS: [&str; 3] = ["address", "connectedSince", "clientVersion"];

pub(crate) fn state(segment: &Segment) -> &'static str {
    if segment.is_active() { "ACTIVE" } else { "SEALED" }
}

pub(crate) async fn topic_stats(
    service: Service,
    Topic(topic): Topic,
) -> AdminResult<JsonOf<Map<String, Value>>> {
    let layout = record(&service, &topic).await?.layout;
    let names = layout.names(&topic);
    let parts: Vec<Value> = order_all(&service, names.clone(), &Order::Stats).await?;
    let mut whole = json!({
        "controllerBroker": service.calls.serving(&topic).await.map(|broker| broker.broker_url),
        "layout": { "epoch": layout.epoch, "segments": {} },
        "producers": [],
        "subscriptions": {},
    });
    let mut children = layout.children();
    for ((segment, name), stats) in layout.segments.iter().zip(names).zip(&parts) {
        add(&mut whole, stats, RATES);
        add(&mut whole, stats, SIZES);
        whole["layout"]["segments"][segment.id.to_string()] = json!({
            "name": name.as_str(),
            "state": state(segment),
            "parentIds": segment.parents,
            "childIds": children.remove(&segment.id).unwrap_or_default(),
            "createdAt": iso8601(segment.created.ms),
            "sealedAt": segment.sealed.map(|sealed| iso8601(sealed.ms)),
            "entryBuckets": segment.buckets,
            "ownerBroker": stats["ownerBroker"],
            "load": sums(stats, RATES),
        });
        for publisher in stats["publishers"].as_array().into_iter().flatten() {
            let producer = client(&mut whole["producers"], "producerName", publisher, segment);
            producer["accessMode"] = publisher["accessMode"].clone();
            add(producer, publisher, &RATES[..2]);
        }
        let subscriptions = stats["subscriptions"].as_object().into_iter().flatten();
        for (name, segment_stats) in subscriptions.filter(|(name, _)| !is_internal_cursor(name)) {
            add_subscription(&mut whole["subscriptions"][name], segment_stats, segment);
        }
    }
    Ok(JsonOf::new(whole))
}

fn add_subscription(whole: &mut Value, stats: &Value, segment: &Segment) {
    add(whole, stats, SUBSCRIPTION_SUMS);
    add(whole, stats, SUBSCRIPTION_TOTAL_SUMS);
    let consumers = stats["consumers"].as_array().map_or(&[][..], Vec::as_slice);
    let mut part = sums(stats, SUBSCRIPTION_SUMS);
    part["consumerCount"] = consumers.len().into();
    whole["segments"][segment.id.to_string()] = part;
    if whole["type"] != "QUEUE" {
        whole["type"] = json!(if stats["type"] == "Shared" { "QUEUE" } else { "STREAM" });
    }
    if whole["consumers"].is_null() {
        whole["consumers"] = json!([]);
    }
    for segment_stats in consumers {
        let consumer = client(&mut whole["consumers"], "consumerName", segment_stats, segment);
        add(consumer, segment_stats, CONSUMER_SUMS);
        consumer["connected"] = true.into();
        let ids = consumer["segmentIds"].as_array().into_iter().flatten().cloned();
        consumer["segmentIds"] = ids.chain([segment.id.into()]).collect();
    }
}

/// Returns a client's entry in `list`, adding it if needed. The client library names a producer or consumer
/// `NAME-seg-ID` on each segment, so that suffix is removed.
fn client<'a>(list: &'a mut Value, name_field: &str, stats: &Value, segment: &Segment) -> &'a mut Value {
    let name = stats[name_field].as_str().unwrap_or_default();
    let name = name.strip_suffix(&format!("-seg-{}", segment.id)).unwrap_or(name);
    let list = list.as_array_mut().expect("the caller initializes the list as an array");
    let at = list.iter().position(|known| known[name_field] == name).unwrap_or_else(|| {
        let fields = CLIENT_FIELDS.map(|field| (field.to_owned(), stats[field].clone()));
        list.push(Map::from_iter(fields.into_iter().chain([(name_field.to_owned(), name.into())])).into());
        list.len() - 1
    });
    &mut list[at]
}

fn sums(stats: &Value, fields: &Sums) -> Value {
    let mut sums = Value::Null;
    add(&mut sums, stats, fields);
    sums
}

/// Adds the given fields of `part` to `whole`. Integers stay integers, and a missing field counts as 0.
fn add(whole: &mut Value, part: &Value, fields: &Sums) {
    for (to, from) in fields {
        let sum = &whole[to];
        let more = &part[from];
        whole[to] = if sum.is_f64() || more.is_f64() {
            json!(sum.as_f64().unwrap_or(0.0) + more.as_f64().unwrap_or(0.0))
        } else {
            json!(sum.as_i64().unwrap_or(0).saturating_add(more.as_i64().unwrap_or(0)))
        };
    }
}

#[derive(Deserialize)]
pub(crate) struct SegmentPath {
    segment: u64,
}

/// Returns one segment's statistics: regular topic stats plus the field names that Pulsar uses for segments.
pub(crate) async fn segment_stats(
    service: Service,
    Topic(topic): Topic,
    InPath(SegmentPath { segment }): InPath<SegmentPath>,
) -> AdminResult<JsonOf<TopicStats>> {
    let layout = record(&service, &topic).await?.layout;
    let segment =
        layout.get(segment).ok_or_else(|| AdminError::not_found(format!("segment {segment} of {topic}")))?;
    let stats: Option<Value> = order(&service, &layout.name_of(&topic, segment), &Order::Stats).await?;
    let mut stats = stats.unwrap_or_else(|| json!(TopicStats::default()));
    stats["terminated"] = (!segment.is_active()).into();
    stats["producers"] = stats["publishers"].clone();
    add_byte_rates(&mut stats);
    for producer in stats["producers"].as_array_mut().into_iter().flatten() {
        add_byte_rates(producer);
    }
    for (_, subscription) in stats["subscriptions"].as_object_mut().into_iter().flatten() {
        add_byte_rates(subscription);
        for consumer in subscription["consumers"].as_array_mut().into_iter().flatten() {
            add_byte_rates(consumer);
        }
    }
    Ok(JsonOf::new(stats))
}

fn add_byte_rates(stats: &mut Value) {
    for (to, from) in RATES {
        if let Some(rate) = stats.get(from).cloned() {
            stats[to] = rate;
        }
    }
}
