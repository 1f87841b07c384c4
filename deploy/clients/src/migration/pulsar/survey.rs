//! Reads the topics of a namespace in the source: their ends, their subscriptions and their replicators.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use magnetar_broker_metadata::namespace::topic_list::is_system;
use magnetar_broker_topic::replication::{PREFIX, is_replicator};
use magnetar_broker_topic::{SourcePosition, is_internal_cursor};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName, decode};
use magnetar_tools::admin::{Refused, Rest, encode, topic_path};
use serde_json::Value;

use crate::migration::report::{Report, TopicReport};

/// The position of a subscription that has acknowledged nothing.
pub(super) const EARLIEST: SourcePosition = (-1, -1);

const COMPACTED: &str = "it is compacted, and the messages that only its compacted ledger has are not copied";

pub(super) struct Survey {
    /// The topics by their full names.
    pub(super) topics: BTreeMap<String, Topic>,
    /// The users' topics that are not replicated because of their names.
    left_out: BTreeSet<String>,
}

#[derive(Default)]
pub(super) struct Topic {
    /// The number of partitions, or 0 if the topic is not partitioned.
    pub(super) partition_count: u32,
    /// The partitions that were ever used, or the topic itself.
    partitions: Vec<Partition>,
}

pub(super) struct Partition {
    pub(super) name: String,
    pub(super) path: String,
    pub(super) entries: u64,
    /// The number of entries in each stored ledger.
    pub(super) ledgers: BTreeMap<i64, u64>,
    /// The position of the last message, if any is stored.
    pub(super) last: Option<SourcePosition>,
    /// The mark-delete position of each durable subscription.
    pub(super) positions: BTreeMap<String, SourcePosition>,
    /// The replicator to the target.
    pub(super) link: Option<Link>,
    pub(super) has_producers: bool,
    pub(super) has_consumers: bool,
    pub(super) is_compacted: bool,
    /// The clusters to which the source replicates the partition, or from which a replicator is connected.
    peers: BTreeSet<String>,
}

pub(super) struct Link {
    pub(super) backlog: u64,
    pub(super) is_connected: bool,
}

pub(super) fn position(text: &Value) -> Option<SourcePosition> {
    let (ledger, entry) = text.as_str()?.split_once(':')?;
    Some((ledger.parse().ok()?, entry.parse().ok()?))
}

fn ledgers(internal: &Value) -> BTreeMap<i64, u64> {
    let listed = internal["ledgers"].as_array().into_iter().flatten();
    let mut ledgers = BTreeMap::from_iter(
        listed.filter_map(|ledger| ledger["ledgerId"].as_i64().zip(ledger["entries"].as_u64())),
    );
    // Apache Pulsar lists the open ledger without entries.
    if let Some((ledger, entry)) = position(&internal["lastConfirmedEntry"])
        && let Some(entries) = ledgers.get_mut(&ledger)
    {
        *entries = u64::try_from(entry).map_or(0, |last| last + 1);
    }
    ledgers
}

fn has_items(list: &Value) -> bool {
    list.as_array().is_some_and(|items| !items.is_empty())
}

impl Topic {
    /// Returns whether a partition has messages, and no replicator to the target yet.
    pub(super) fn has_unlinked_messages(&self) -> bool {
        self.partitions.iter().any(|partition| partition.entries > 0 && partition.link.is_none())
    }
}

impl Partition {
    fn read(source: &Rest, name: &TopicName, target: &str) -> Result<Partition> {
        let path = topic_path(name.as_str())?;
        let internal: Value = source.get(&format!("{path}/internalStats"))?;
        let stats: Value = source.get(&format!("{path}/stats"))?;
        let entries = internal["numberOfEntries"].as_u64().unwrap_or(0);
        let last: Value =
            if entries > 0 { source.get(&format!("{path}/lastMessageId"))? } else { Value::Null };
        let subscriptions = stats["subscriptions"].as_object().into_iter().flatten();
        let subscriptions = Vec::from_iter(
            subscriptions.filter(|(name, _)| !is_replicator(name) && !is_internal_cursor(name)),
        );
        let cursors = internal["cursors"].as_object().into_iter().flatten();
        let cursors =
            BTreeMap::from_iter(cursors.filter_map(|(name, cursor)| {
                Some((decode(name)?, position(&cursor["markDeletePosition"])?))
            }));
        // A subscription that is newer than the list of cursors has acknowledged nothing that is known.
        let durable = subscriptions
            .iter()
            .filter(|(_, stats)| stats["isDurable"] != false && stats["durable"] != false);
        let positions = durable
            .map(|(name, _)| ((*name).clone(), cursors.get(*name).copied().unwrap_or(EARLIEST)))
            .collect();
        let link = &stats["replication"][target];
        let producers = stats["publishers"].as_array().into_iter().flatten();
        // A replicator's name is `pulsar.repl.SOURCE-->TARGET`.
        let origins =
            Vec::from_iter(producers.map(|producer| {
                producer["producerName"].as_str()?.strip_prefix(PREFIX)?.split("-->").next()
            }));
        let remotes = stats["replication"].as_object().into_iter().flatten().map(|(name, _)| name.as_str());
        Ok(Partition {
            name: name.to_string(),
            path,
            entries,
            ledgers: ledgers(&internal),
            last: last["ledgerId"].as_i64().zip(last["entryId"].as_i64().filter(|entry| *entry >= 0)),
            positions,
            link: link["replicationBacklog"]
                .as_u64()
                .map(|backlog| Link { backlog, is_connected: link["connected"] == true }),
            has_producers: origins.contains(&None),
            peers: origins.into_iter().flatten().chain(remotes).map(str::to_owned).collect(),
            has_consumers: subscriptions.iter().any(|(_, stats)| has_items(&stats["consumers"])),
            is_compacted: internal["compactedLedger"]["entries"].as_i64() > Some(0),
        })
    }

    /// Returns a cluster other than the target from which the source may have received messages of this partition.
    pub(super) fn other_origin(&self, source: &Rest, target: &str) -> Result<Option<String>> {
        if self.entries == 0 {
            return Ok(None);
        }
        let mut origins = self.peers.clone();
        for end in ["earliest", "latest"] {
            let path = format!("{}/examinemessage?initialPosition={end}&messagePosition=1", self.path);
            // The topic may have been trimmed since the survey.
            let origin = Refused::tolerate(
                412,
                Refused::tolerate(404, source.header(path, "x-pulsar-replicated-from")),
            )?;
            if let Some(Some(header)) = origin {
                origins.extend(header);
            }
        }
        Ok(origins.into_iter().find(|origin| origin != target))
    }
}

impl Survey {
    pub(super) fn take(source: &Rest, namespace: &NamespaceName, target: &str) -> Result<Survey> {
        let mut left_out = BTreeSet::new();
        let mut list = |suffix: &str| -> Result<Vec<TopicName>> {
            let path = format!(
                "/admin/v2/persistent/{}/{}{suffix}",
                encode(namespace.tenant()),
                encode(namespace.local())
            );
            let names: Vec<String> = source.get(&path)?;
            let topics: Vec<TopicName> = names
                .iter()
                .map(|name| name.parse().with_context(|| format!("cannot move topic {name}")))
                .collect::<Result<_>>()?;
            for topic in &topics {
                if topic.local().starts_with("__") && !is_system(topic) {
                    left_out.insert(topic.without_partition().to_string());
                }
            }
            Ok(topics
                .into_iter()
                .filter(|topic| topic.domain() == Domain::Persistent && !topic.local().starts_with("__"))
                .collect())
        };
        let mut topics = BTreeMap::new();
        for name in list("/partitioned")? {
            let record: Value = source.get(&format!("{}/partitions", topic_path(name.as_str())?))?;
            let partition_count = record["partitions"].as_u64().unwrap_or(0).try_into()?;
            topics.insert(name.to_string(), Topic { partition_count, partitions: Vec::new() });
        }
        for name in list("")? {
            // The topic may have been deleted since it was listed.
            let partition = Refused::tolerate(404, Partition::read(source, &name, target));
            let Some(partition) = partition.with_context(|| format!("cannot read {name} in the source"))?
            else {
                continue;
            };
            let whole = Some(name.without_partition().to_string()).filter(|whole| topics.contains_key(whole));
            topics.entry(whole.unwrap_or_else(|| name.to_string())).or_default().partitions.push(partition);
        }
        Ok(Survey { topics, left_out })
    }

    pub(super) fn partitions(&self) -> impl Iterator<Item = &Partition> {
        self.topics.values().flat_map(|topic| &topic.partitions)
    }

    /// Returns a line for each topic. `judge` returns a partition's lag and its problem.
    pub(super) fn report(&self, judge: impl Fn(&Partition) -> (u64, Option<&'static str>)) -> Report {
        let line = |(name, topic): (&String, &Topic)| TopicReport {
            topic: name.clone(),
            partitions: topic.partition_count,
            lag: topic.partitions.iter().map(|partition| judge(partition).0).sum(),
            problem: topic.partitions.iter().find_map(|partition| judge(partition).1).map(str::to_owned),
            notes: Vec::from_iter(
                topic.partitions.iter().any(|partition| partition.is_compacted).then(|| COMPACTED.to_owned()),
            ),
            ..TopicReport::default()
        };
        let note = |name: &String| format!("{name} is not copied, because its name starts with __");
        let notes = Vec::from_iter(self.left_out.iter().map(note));
        Report { topics: self.topics.iter().map(line).collect(), notes, ..Report::default() }
    }
}
