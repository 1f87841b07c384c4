//! A topic's configuration as Kafka spells it, and the policies that it comes to. No IO.
//!
//! What a client sets is kept as it is, in the topic's own policies. Where the policies in force say something else, they are told.

use std::collections::BTreeMap;

use magnetar_proto::kafka::Code;
use serde_json::{Map, Value, json};

use super::refusal::Refusal;
use crate::broker::kafka::OWN_PROPERTY;
use crate::policies::TopicPolicies;
use crate::topic::BATCH_BYTES_MAX;

pub(super) type Configs = BTreeMap<String, String>;

const CLEANUP: &str = "cleanup.policy";
const RETENTION_MS: &str = "retention.ms";
const RETENTION_BYTES: &str = "retention.bytes";
const TOMBSTONES_MS: &str = "delete.retention.ms";
const LAG_MS: &str = "min.compaction.lag.ms";
const SEGMENT_BYTES: &str = "segment.bytes";
const BATCH_BYTES: &str = "max.message.bytes";
const TIME_TYPE: &str = "message.timestamp.type";

const MINUTE_MS: u64 = 60_000;
const MB: u64 = 1 << 20;

/// Published since the last compaction when the next one begins, unless segments are to be smaller.
const COMPACTED_AFTER_BYTES: i64 = 64 << 20;

/// What a value may be.
#[derive(Clone, Copy)]
pub(super) enum Kind {
    Flag,
    /// From this number on.
    Number(i64),
    Ratio,
    OneOf(&'static [&'static str]),
    /// Of these, or of anything.
    List(&'static [&'static str]),
}

const NEVER: &str = "9223372036854775807";

/// Every setting of a topic, with Kafka's default. Those without a constant above have no effect here.
pub(super) const KNOWN: [(&str, &str, Kind); 27] = [
    (CLEANUP, "delete", Kind::List(&["delete", "compact"])),
    (
        "compression.type",
        "producer",
        Kind::OneOf(&["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"]),
    ),
    (TOMBSTONES_MS, "86400000", Kind::Number(0)),
    ("file.delete.delay.ms", "60000", Kind::Number(0)),
    ("flush.messages", "1", Kind::Number(1)),
    ("flush.ms", "0", Kind::Number(0)),
    ("follower.replication.throttled.replicas", "", Kind::List(&[])),
    ("index.interval.bytes", "4096", Kind::Number(0)),
    ("leader.replication.throttled.replicas", "", Kind::List(&[])),
    ("max.compaction.lag.ms", NEVER, Kind::Number(1)),
    (BATCH_BYTES, "1048588", Kind::Number(0)),
    ("message.downconversion.enable", "false", Kind::Flag),
    ("message.timestamp.after.max.ms", NEVER, Kind::Number(0)),
    ("message.timestamp.before.max.ms", NEVER, Kind::Number(0)),
    ("message.timestamp.difference.max.ms", NEVER, Kind::Number(0)),
    (TIME_TYPE, "CreateTime", Kind::OneOf(&["CreateTime", "LogAppendTime"])),
    ("min.cleanable.dirty.ratio", "0.5", Kind::Ratio),
    (LAG_MS, "0", Kind::Number(0)),
    ("min.insync.replicas", "1", Kind::Number(1)),
    ("preallocate", "false", Kind::Flag),
    (RETENTION_BYTES, "-1", Kind::Number(-1)),
    (RETENTION_MS, "604800000", Kind::Number(-1)),
    (SEGMENT_BYTES, "1073741824", Kind::Number(1)),
    ("segment.index.bytes", "10485760", Kind::Number(0)),
    ("segment.jitter.ms", "0", Kind::Number(0)),
    ("segment.ms", "604800000", Kind::Number(1)),
    ("unclean.leader.election.enable", "false", Kind::Flag),
];

const VALUE_BYTES_MAX: usize = 1_024;

pub(super) fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

pub(super) fn known(name: &str) -> Result<(&'static str, Kind), Refusal> {
    let found = KNOWN.iter().find(|(known, ..)| *known == name).map(|(_, default, kind)| (*default, *kind));
    found.ok_or_else(|| Refusal::new(Code::InvalidConfig, format!("Unknown topic config name: {name}")))
}

pub(super) fn check(name: &str, value: &str) -> Result<(), Refusal> {
    let (fits, expected) = match known(name)?.1 {
        Kind::Flag => (value.to_lowercase().parse::<bool>().is_ok(), "true or false".into()),
        Kind::Number(least) => (
            value.trim().parse().is_ok_and(|number: i64| number >= least),
            format!("a whole number from {least}"),
        ),
        Kind::Ratio => (
            value.parse().is_ok_and(|ratio: f64| (0.0..=1.0).contains(&ratio)),
            "a number from 0 to 1".into(),
        ),
        Kind::OneOf(words) => (words.contains(&value), format!("one of {}", words.join(", "))),
        Kind::List(words) => (
            items(value).all(|item| words.is_empty() || words.contains(&item)),
            format!("a list of {}", words.join(", ")),
        ),
    };
    match fits && value.len() <= VALUE_BYTES_MAX {
        true => Ok(()),
        false => Err(Refusal::new(Code::InvalidConfig, format!("{name} is {expected}, not {value:?}"))),
    }
}

/// What clients have set.
pub(super) fn stored(own: &Map<String, Value>) -> Configs {
    own.get(OWN_PROPERTY)
        .and_then(|own| serde_json::from_value(own["configs"].clone()).ok())
        .unwrap_or_default()
}

fn value<'a>(configs: &'a Configs, name: &str) -> &'a str {
    configs.get(name).map_or_else(|| known(name).map_or("", |(default, _)| default), String::as_str)
}

fn number(configs: &Configs, name: &str) -> i64 {
    value(configs, name).trim().parse().unwrap_or(-1)
}

pub(super) fn is_compacted(configs: &Configs) -> bool {
    items(value(configs, CLEANUP)).any(|policy| policy == "compact")
}

/// In whole units and at least one, so that nothing goes earlier than was asked for. -1 stays.
fn rounded_up(number: i64, unit: u64) -> i64 {
    u64::try_from(number).map_or(-1, |number| number.div_ceil(unit).max(1).cast_signed())
}

/// What is set, with the retention that is in force where that is another one.
pub(super) fn in_force(own: &Map<String, Value>, policies: &TopicPolicies) -> Configs {
    let mut configs = stored(own);
    let retention = policies.retention;
    let limits = [
        (RETENTION_MS, MINUTE_MS, retention.time.map(|time| time.as_secs() / 60)),
        (RETENTION_BYTES, MB, retention.size_bytes.map(|bytes| bytes / MB)),
    ];
    for (name, unit, units) in limits.into_iter().filter(|_| !is_compacted(&stored(own))) {
        let units = units.map_or(-1, u64::cast_signed);
        if rounded_up(number(&configs, name), unit) != units {
            configs.insert(name.into(), units.saturating_mul(unit.cast_signed()).max(-1).to_string());
        }
    }
    configs
}

/// Writes the configuration into a topic's own policies; with `retains`, also the retention and compaction that it comes to.
pub(super) fn store(own: &mut Map<String, Value>, configs: &Configs, retains: bool) {
    own.entry(OWN_PROPERTY).or_insert_with(|| json!({}))["configs"] = json!(configs);
    if !retains {
        return;
    }
    let (ms, bytes) = match is_compacted(configs) {
        // The log keeps tombstones, which a compaction takes out at once.
        true => (number(configs, TOMBSTONES_MS).max(number(configs, LAG_MS)), -1),
        false => (number(configs, RETENTION_MS), number(configs, RETENTION_BYTES)),
    };
    let minutes = rounded_up(ms, MINUTE_MS).min(i32::MAX.into());
    own.insert(
        "retention_policies".into(),
        json!({"retentionTimeInMinutes": minutes, "retentionSizeInMB": rounded_up(bytes, MB)}),
    );
    if is_compacted(configs) {
        own.insert(
            "compaction_threshold".into(),
            json!(number(configs, SEGMENT_BYTES).min(COMPACTED_AFTER_BYTES)),
        );
    }
}

pub(super) fn without_retention(mut configs: Configs) -> Configs {
    configs.retain(|name, _| name != RETENTION_MS && name != RETENTION_BYTES);
    configs
}

/// Whether two configurations keep different messages.
pub(super) fn retain_differently(one: &Configs, other: &Configs) -> bool {
    let names = if is_compacted(other) {
        [CLEANUP, TOMBSTONES_MS, LAG_MS, SEGMENT_BYTES].as_slice()
    } else {
        &[CLEANUP, RETENTION_MS, RETENTION_BYTES]
    };
    names.iter().any(|name| one.get(*name) != other.get(*name))
}

/// What holds for the batches of a topic.
#[derive(Clone, Copy)]
pub(super) struct ForProducers {
    pub(super) batch_bytes_max: usize,
    pub(super) needs_keys: bool,
    pub(super) has_append_time: bool,
}

impl ForProducers {
    pub(super) fn new(configs: &Configs, policies: &TopicPolicies) -> Self {
        let bytes_max =
            usize::try_from(number(configs, BATCH_BYTES)).unwrap_or(usize::MAX).min(BATCH_BYTES_MAX);
        ForProducers {
            batch_bytes_max: policies.message_bytes_max.map_or(bytes_max, |max| max.min(bytes_max)),
            needs_keys: is_compacted(configs),
            has_append_time: value(configs, TIME_TYPE) == "LogAppendTime",
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn configs(pairs: &[(&str, &str)]) -> Configs {
        pairs.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
    }

    #[test]
    fn nothing_is_deleted_earlier_than_was_asked_for_and_what_was_set_is_told_back() {
        let cases = [
            (configs(&[]), Some(7 * 24 * 60), None),
            (configs(&[(RETENTION_MS, "60001"), (RETENTION_BYTES, "0")]), Some(2), Some(MB)),
            (configs(&[(RETENTION_MS, "-1")]), None, None),
            (configs(&[(CLEANUP, "compact,delete"), (RETENTION_BYTES, "1")]), Some(24 * 60), None),
        ];
        for (set, minutes, bytes) in cases {
            let mut own = Map::new();
            store(&mut own, &set, true);
            let policies = TopicPolicies::new(&Map::new(), &own);
            assert_eq!(
                (policies.retention.time, policies.retention.size_bytes),
                (minutes.map(Duration::from_mins), bytes)
            );
            assert_eq!(
                (policies.compaction_threshold.is_some(), in_force(&own, &policies)),
                (is_compacted(&set), set)
            );
        }
    }

    #[test]
    fn a_topic_without_a_retention_says_so() {
        assert_eq!(
            in_force(&Map::new(), &TopicPolicies::default()),
            configs(&[(RETENTION_MS, "0"), (RETENTION_BYTES, "0")])
        );
    }
}
