//! Chooses the partition for a key as each family of clients does, and recognises which of them writes to a topic.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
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
use serde::{Deserialize, Serialize};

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
/// Number of the newest different keys of a sample that decide on the partitioner.
const DECIDING_KEYS: usize = 32;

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
    /// The default of Pulsar's C++ and Python clients, if they were built with a current Boost for 64 bits.
    Boost,
}

/// The key of a stored message.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredKey {
    key: Vec<u8>,
    stored_ms: u64,
}

/// A key and the partition that its producer has chosen.
struct Sample {
    key: Vec<u8>,
    stored_ms: u64,
    partition: u32,
}

const NAMED: [(&str, Partitioner); 7] = [
    ("murmur3", Partitioner::Murmur3),
    ("java", Partitioner::Java),
    ("murmur2", Partitioner::Murmur2),
    ("crc32", Partitioner::Crc32),
    ("fnv1a", Partitioner::Fnv1a),
    ("rocketmq", Partitioner::Rocketmq),
    ("boost", Partitioner::Boost),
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
        self.hash(key) % partitions
    }

    fn hash(self, key: &[u8]) -> u32 {
        match self {
            Partitioner::Murmur3 => key_hash(key),
            Partitioner::Java => java_hash(key) & POSITIVE,
            Partitioner::Murmur2 => murmur2(key) & POSITIVE,
            Partitioner::Crc32 => crc32(key),
            Partitioner::Fnv1a => fnv1a(key).cast_signed().unsigned_abs(),
            Partitioner::Rocketmq => java_hash(key).cast_signed().unsigned_abs(),
            Partitioner::Boost => boost_hash(key) as u32 & POSITIVE,
        }
    }

    /// Returns the number of samples that are in the partition that this partitioner chooses.
    fn matches(self, samples: &[Sample], partitions: u32) -> usize {
        samples.iter().filter(|sample| self.partition(&sample.key, partitions) == sample.partition).count()
    }

    /// Works like [`Self::matches`], but assumes that the topic had fewer partitions up to some moment. The samples must
    /// begin with the newest.
    fn matches_with_growth(self, samples: &[Sample], partitions: u32) -> usize {
        let hashes = Vec::from_iter(samples.iter().map(|sample| self.hash(&sample.key)));
        let mut most = 0;
        for earlier in 1..partitions {
            let mut without_growth = 0;
            let mut with_growth = 0;
            for (sample, hash) in samples.iter().zip(&hashes) {
                without_growth += usize::from(hash % partitions == sample.partition);
                with_growth =
                    without_growth.max(with_growth + usize::from(hash % earlier == sample.partition));
            }
            most = most.max(with_growth);
        }
        most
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
        let Some(number) = partition.partition() else { continue };
        let keys: Vec<StoredKey> = at_owner(service, &partition, Work::Keys).await?;
        for StoredKey { key, stored_ms } in keys {
            samples.push(Sample { key, stored_ms, partition: number });
        }
    }
    let samples = newest(samples);
    let is_of_kafka =
        service.store.topic_policies(topic).await?.is_some_and(|own| own.contains_key(OWN_PROPERTY));
    let usual = if is_of_kafka { Partitioner::Murmur2 } else { Partitioner::Murmur3 };
    let Some(best) = recognise(&samples, partitions, usual) else {
        let names = NAMED.map(|(name, _)| name).join(", ");
        return Err(AdminError::precondition(format!(
            "no known hash explains the partitions of the newest keys of {topic}; publish to one of its \
             partitions, or name a hash with --partitioner or the query parameter partitioner: {names}"
        )));
    };
    // A choice that the sample does not single out may be wrong for the next key, so it is not remembered.
    let is_clear =
        NAMED.iter().all(|(_, other)| *other == best || other.matches(&samples, partitions) < samples.len())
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

/// Returns the newest sample of each of the newest keys, beginning with the newest.
fn newest(mut samples: Vec<Sample>) -> Vec<Sample> {
    samples.sort_by_key(|sample| Reverse(sample.stored_ms));
    let mut seen = HashSet::new();
    samples.retain(|sample| seen.insert(sample.key.clone()));
    samples.truncate(DECIDING_KEYS);
    samples
}

/// Returns the partitioner that explains the most samples, if those are three quarters of all. A tie goes to `usual`.
fn recognise(samples: &[Sample], partitions: u32, usual: Partitioner) -> Option<Partitioner> {
    let best_by = |matches: fn(Partitioner, &[Sample], u32) -> usize| {
        let scores = NAMED.map(|(_, candidate)| (candidate, matches(candidate, samples, partitions)));
        let (best, score) =
            scores.into_iter().min_by_key(|(candidate, score)| (Reverse(*score), *candidate != usual))?;
        (4 * score >= 3 * samples.len()).then_some(best)
    };
    best_by(Partitioner::matches).or_else(|| best_by(Partitioner::matches_with_growth))
}

/// Returns the keys of some of a partition's newest messages.
pub(crate) async fn newest_keys(partition: &Handle) -> AdminResult<Vec<StoredKey>> {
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
        let stored_ms = entry.time_ms();
        for converted in history.convert(&[entry]).await? {
            for part in UnpackedEntry::new(&converted.bytes).parts().take(SAMPLED_KEYS - keys.len()) {
                let Some(text) =
                    part.metadata.partition_key.as_ref().filter(|text| text.len() <= KEY_BYTES_MAX)
                else {
                    continue;
                };
                if part.metadata.partition_key_b64_encoded() {
                    keys.extend(
                        decode_base64(text.as_bytes()).map(|key| StoredKey { key: key.to_vec(), stored_ms }),
                    );
                } else {
                    keys.push(StoredKey { key: text.clone().into_bytes(), stored_ms });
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

/// Computes Boost's hash of a string.
fn boost_hash(key: &[u8]) -> u64 {
    const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
    let mix = |value: u64| {
        let product = u128::from(value) * u128::from(STEP.wrapping_mul(STEP));
        (product ^ (product >> 64)) as u64
    };
    let (words, rest) = key.as_chunks::<8>();
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    let mut offset = mix(STEP);
    let mut hash = offset ^ key.len() as u64;
    for word in words.iter().chain([&last]) {
        offset = offset.wrapping_add(STEP);
        hash ^= mix(u64::from_le_bytes(*word).wrapping_add(offset));
    }
    mix(hash.wrapping_add(offset))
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
