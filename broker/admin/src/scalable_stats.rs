//! The statistics of a scalable topic, under the names of Pulsar 5: those of its segments, added up.

use axum::Json;
use magnetar_broker_core::controller::{Order, order, order_all};
use magnetar_broker_core::scalable::Segment;
use magnetar_broker_topic::timestamp::iso8601;
use magnetar_broker_topic::{TopicStats, is_internal_cursor};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::Service;
use super::error::{AdminError, AdminResult};
use super::extract::{InPath, Topic};
use super::scalable::record;

/// A field of the whole, and the field of a segment that it is the sum of.
type Sums = [(&'static str, &'static str)];

const RATES: &Sums = &[
    ("msgRateIn", "msgRateIn"),
    ("byteRateIn", "msgThroughputIn"),
    ("msgRateOut", "msgRateOut"),
    ("byteRateOut", "msgThroughputOut"),
];
const SIZES: &Sums = &[("storageSize", "storageSize"), ("backlogSize", "backlogSize")];
const OF_SUBSCRIPTION: &Sums = &[
    ("msgBacklog", "msgBacklog"),
    ("backlogSize", "backlogSize"),
    ("unackedMessages", "unackedMessages"),
    ("msgRateOut", "msgRateOut"),
    ("byteRateOut", "msgThroughputOut"),
];
const OF_WHOLE_SUBSCRIPTION: &Sums =
    &[("msgRateRedeliver", "msgRateRedeliver"), ("messageAckRate", "messageAckRate")];
const OF_CONSUMER: &Sums = &[
    ("msgRateOut", "msgRateOut"),
    ("byteRateOut", "msgThroughputOut"),
    ("unackedMessages", "unackedMessages"),
    ("availablePermits", "availablePermits"),
];
const OF_CLIENT: [&str; 3] = ["address", "connectedSince", "clientVersion"];

pub(super) fn state(segment: &Segment) -> &'static str {
    if segment.is_active() { "ACTIVE" } else { "SEALED" }
}

pub(super) async fn of_topic(service: Service, Topic(topic): Topic) -> AdminResult<Json<Value>> {
    let layout = record(&service, &topic).await?.layout;
    let names = layout.names(&topic);
    let parts: Vec<Value> = order_all(&service, names.clone(), &Order::Stats).await?;
    let mut whole = json!({
        "controllerBroker": service.serving(&topic).await.map(|broker| broker.broker_url),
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
        for (name, of_segment) in subscriptions.filter(|(name, _)| !is_internal_cursor(name)) {
            add_subscription(&mut whole["subscriptions"][name], of_segment, segment);
        }
    }
    Ok(Json(whole))
}

fn add_subscription(whole: &mut Value, stats: &Value, segment: &Segment) {
    add(whole, stats, OF_SUBSCRIPTION);
    add(whole, stats, OF_WHOLE_SUBSCRIPTION);
    let consumers = stats["consumers"].as_array().map_or(&[][..], Vec::as_slice);
    let mut part = sums(stats, OF_SUBSCRIPTION);
    part["consumerCount"] = consumers.len().into();
    whole["segments"][segment.id.to_string()] = part;
    if whole["type"] != "QUEUE" {
        whole["type"] = json!(if stats["type"] == "Shared" { "QUEUE" } else { "STREAM" });
    }
    if whole["consumers"].is_null() {
        whole["consumers"] = json!([]);
    }
    for of_segment in consumers {
        let consumer = client(&mut whole["consumers"], "consumerName", of_segment, segment);
        add(consumer, of_segment, OF_CONSUMER);
        consumer["connected"] = true.into();
        let ids = consumer["segmentIds"].as_array().into_iter().flatten().cloned();
        consumer["segmentIds"] = ids.chain([segment.id.into()]).collect();
    }
}

/// Its place in a list. The client calls a producer or consumer `NAME-seg-ID` on each segment.
fn client<'a>(list: &'a mut Value, name_field: &str, stats: &Value, segment: &Segment) -> &'a mut Value {
    let name = stats[name_field].as_str().unwrap_or_default();
    let name = name.strip_suffix(&format!("-seg-{}", segment.id)).unwrap_or(name);
    let list = list.as_array_mut().expect("made an array by the caller");
    let at = list.iter().position(|known| known[name_field] == name).unwrap_or_else(|| {
        let fields = OF_CLIENT.map(|field| (field.to_owned(), stats[field].clone()));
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

/// Whole numbers stay whole. What is missing counts as 0.
fn add(whole: &mut Value, part: &Value, fields: &Sums) {
    for (to, from) in fields {
        let (sum, more) = (&whole[to], &part[from]);
        whole[to] = match sum.is_f64() || more.is_f64() {
            true => json!(sum.as_f64().unwrap_or(0.0) + more.as_f64().unwrap_or(0.0)),
            false => json!(sum.as_i64().unwrap_or(0).saturating_add(more.as_i64().unwrap_or(0))),
        };
    }
}

#[derive(Deserialize)]
pub(super) struct SegmentPath {
    segment: u64,
}

/// Those of any topic, with the names that Pulsar has for them here.
pub(super) async fn of_segment(
    service: Service,
    Topic(topic): Topic,
    InPath(SegmentPath { segment }): InPath<SegmentPath>,
) -> AdminResult<Json<Value>> {
    let layout = record(&service, &topic).await?.layout;
    let segment =
        layout.get(segment).ok_or_else(|| AdminError::not_found(format!("segment {segment} of {topic}")))?;
    let stats: Option<Value> = order(&service, &layout.name_of(&topic, segment), &Order::Stats).await?;
    let mut stats = stats.unwrap_or_else(|| json!(TopicStats::default()));
    stats["terminated"] = (!segment.is_active()).into();
    stats["producers"] = stats["publishers"].clone();
    add_byte_rates(&mut stats);
    stats["producers"].as_array_mut().into_iter().flatten().for_each(add_byte_rates);
    for (_, subscription) in stats["subscriptions"].as_object_mut().into_iter().flatten() {
        add_byte_rates(subscription);
        subscription["consumers"].as_array_mut().into_iter().flatten().for_each(add_byte_rates);
    }
    Ok(Json(stats))
}

fn add_byte_rates(stats: &mut Value) {
    for (to, from) in RATES {
        if let Some(rate) = stats.get(from).cloned() {
            stats[to] = rate;
        }
    }
}
