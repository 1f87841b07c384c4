//! Chooses the partition for a key as each family of clients does, and recognises which of them writes to a topic.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_topic::Handle;
use magnetar_broker_topic::dispatch::key_hash;
use magnetar_broker_topic::policies::cleanup::OWN_PROPERTY;
use magnetar_common::topic_name::{Domain, TopicName};
use magnetar_proto_base::checksum::crc32;
use magnetar_proto_pulsar::message::decode_base64;
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::Serialize;

use crate::browse::UnpackedEntry;
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{Params, Topic};
use crate::http::routes::Requirement::Lookup;
use crate::http::routes::get;
use crate::http::targets;
use crate::readers::{Work, at_owner};
use crate::{Routes, Service};

/// The limits of a sample: the partitions, and in each of them the entries, their size, the keys and a key's size.
const SAMPLED_PARTITIONS: usize = 8;
const SAMPLED_ENTRIES: usize = 8;
const ENTRY_BYTES_MAX: u32 = 1 << 20;
const SAMPLED_KEYS: usize = 16;
const KEY_BYTES_MAX: usize = 1_024;

/// Time for which a recognised partitioner is used without a new sample, and the number of topics that are remembered.
const RECOGNISED_LIFETIME: Duration = Duration::from_secs(10);
const RECOGNISED_MAX: usize = 1_024;

/// The partitioners that were recognised lately, each with the time at which it expires.
#[derive(Default)]
struct Recognised(Mutex<HashMap<TopicName, (Partitioner, Duration)>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Partitioner {
    /// The default of Pulsar's REST API and of most of its clients.
    Murmur3,
    /// The default of Pulsar's Java and Go clients.
    Java,
    /// The default of Kafka's Java client.
    Murmur2,
    /// The default of librdkafka.
    Crc32,
    /// The default of Sarama.
    Fnv1a,
    /// RocketMQ's `SelectMessageQueueByHash`.
    Rocketmq,
}

const NAMED: [(&str, Partitioner); 6] = [
    ("murmur3", Partitioner::Murmur3),
    ("java", Partitioner::Java),
    ("murmur2", Partitioner::Murmur2),
    ("crc32", Partitioner::Crc32),
    ("fnv1a", Partitioner::Fnv1a),
    ("rocketmq", Partitioner::Rocketmq),
];

impl Partitioner {
    /// Returns the partitioner with this name. For `auto`, it is the one that explains the topic's newest keys.
    pub(crate) async fn choose(
        service: &Arc<BrokerService>,
        topic: &TopicName,
        partitions: u32,
        name: &str,
    ) -> AdminResult<Partitioner> {
        if name == "auto" {
            return if partitions > 1 && topic.domain() == Domain::Persistent {
                detect(service, topic, partitions).await
            } else {
                Ok(Partitioner::Murmur3)
            };
        }
        match NAMED.into_iter().find(|(known, _)| *known == name) {
            Some((_, partitioner)) => Ok(partitioner),
            None => {
                let names = NAMED.map(|(name, _)| name).join(", ");
                Err(AdminError::bad_request(format!("partitioner must be auto or one of {names}")))
            }
        }
    }

    pub(crate) fn partition(self, key: &[u8], partitions: u32) -> u32 {
        let hash = match self {
            Partitioner::Murmur3 => key_hash(key),
            Partitioner::Java => java_hash(key) & POSITIVE,
            Partitioner::Murmur2 => murmur2(key) & POSITIVE,
            Partitioner::Crc32 => crc32(key),
            Partitioner::Fnv1a => fnv1a(key).cast_signed().unsigned_abs(),
            Partitioner::Rocketmq => java_hash(key).cast_signed().unsigned_abs(),
        };
        hash % partitions
    }
}

pub(crate) fn routes() -> Routes {
    Routes::new().route(
        "/{tenant}/{namespace}/{topic}/partitionOfKey",
        get(Lookup, of_key).query(&["key", "partitioner"]),
    )
}

#[derive(Serialize, JsonSchema)]
struct KeyPartition {
    /// The partition is 0 if the topic is not partitioned.
    partition: u32,
}

async fn of_key(service: Service, Topic(topic): Topic, params: Params) -> AdminResult<Json<KeyPartition>> {
    let key =
        params.get("key").ok_or_else(|| AdminError::bad_request("the query parameter key is required"))?;
    let partitions = service.topics.partitions_for_use(&topic, false).await?;
    let partitioner =
        Partitioner::choose(&service, &topic, partitions, params.get("partitioner").unwrap_or("auto"))
            .await?;
    Ok(Json(KeyPartition { partition: partitioner.partition(key.as_bytes(), partitions.max(1)) }))
}

async fn detect(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    partitions: u32,
) -> AdminResult<Partitioner> {
    let recognised = &service.features.state::<Recognised>().0;
    let now = service.clock.now();
    if let Some((partitioner, _)) = recognised.lock().get(topic).filter(|(_, expiry)| now < *expiry) {
        return Ok(*partitioner);
    }
    let mut samples = Vec::new();
    for partition in targets::used(service, topic).await?.into_iter().take(SAMPLED_PARTITIONS) {
        let keys: Vec<Vec<u8>> = at_owner(service, &partition, Work::Keys).await?;
        samples.extend(keys.into_iter().map(|key| (key, partition.partition())));
    }
    let matches = |partitioner: Partitioner| {
        samples.iter().filter(|(key, found)| Some(partitioner.partition(key, partitions)) == *found).count()
    };
    let is_of_kafka =
        service.store.topic_policies(topic).await?.is_some_and(|own| own.contains_key(OWN_PROPERTY));
    let mut best = if is_of_kafka { Partitioner::Murmur2 } else { Partitioner::Murmur3 };
    for (_, candidate) in NAMED {
        // Keys that an unknown hash has placed fit each candidate by chance, and must not make the choice waver.
        if matches(candidate) > matches(best) && 4 * matches(candidate) >= 3 * samples.len() {
            best = candidate;
        }
    }
    // A choice that the sample does not single out may be wrong for the next key, so it is not remembered.
    let is_clear = NAMED.iter().all(|(_, other)| *other == best || matches(*other) < samples.len())
        || samples.len() >= SAMPLED_ENTRIES;
    if is_clear {
        let mut recognised = recognised.lock();
        if recognised.len() >= RECOGNISED_MAX {
            recognised.clear();
        }
        recognised.insert(topic.clone(), (best, now + RECOGNISED_LIFETIME));
    }
    Ok(best)
}

/// Returns the keys of some of a partition's newest messages.
pub(crate) async fn newest_keys(partition: &Handle) -> AdminResult<Vec<Vec<u8>>> {
    let history = partition.history(None).await?;
    let mut keys = Vec::new();
    let mut position = history.end();
    for _ in 0..SAMPLED_ENTRIES {
        let Some(previous) = history.ledgers().previous(position) else { break };
        position = previous;
        let Some(entry) = history.entry(position).await? else { break };
        if entry.summary.uncompressed_size > ENTRY_BYTES_MAX {
            continue;
        }
        for converted in history.convert(&[entry]).await? {
            for part in UnpackedEntry::new(&converted.bytes).parts().take(SAMPLED_KEYS - keys.len()) {
                let Some(text) =
                    part.metadata.partition_key.as_ref().filter(|text| text.len() <= KEY_BYTES_MAX)
                else {
                    continue;
                };
                if part.metadata.partition_key_b64_encoded() {
                    keys.extend(decode_base64(text.as_bytes()).map(|key| key.to_vec()));
                } else {
                    keys.push(text.clone().into_bytes());
                }
            }
        }
        if keys.len() == SAMPLED_KEYS {
            break;
        }
    }
    Ok(keys)
}

const POSITIVE: u32 = 0x7fff_ffff;

fn java_hash(key: &[u8]) -> u32 {
    String::from_utf8_lossy(key)
        .encode_utf16()
        .fold(0, |hash, unit| hash.wrapping_mul(31).wrapping_add(unit.into()))
}

fn fnv1a(key: &[u8]) -> u32 {
    key.iter().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
}

/// Computes MurmurHash2 with Kafka's seed.
fn murmur2(key: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_b28c;
    const FACTOR: u32 = 0x5bd1_e995;
    let (words, rest) = key.as_chunks::<4>();
    let mut hash = SEED ^ key.len() as u32;
    for word in words {
        let mixed = u32::from_le_bytes(*word).wrapping_mul(FACTOR);
        hash = hash.wrapping_mul(FACTOR) ^ (mixed ^ (mixed >> 24)).wrapping_mul(FACTOR);
    }
    if !rest.is_empty() {
        let mut last = [0; 4];
        last[..rest.len()].copy_from_slice(rest);
        hash = (hash ^ u32::from_le_bytes(last)).wrapping_mul(FACTOR);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(FACTOR);
    hash ^ (hash >> 15)
}
