//! Combines the surveys of a topic's partitions with what the protocols know about its readers.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Extension;
use futures::stream::{self, StreamExt};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::inspection::Clients;
use magnetar_broker_metadata::access::rules::Operation;
use magnetar_broker_metadata::access::{Caller, Object};
use magnetar_common::topic_name::{Domain, TopicName};

use super::measuring::{SAMPLES_MAX, Survey};
use super::owner::{Work, at_coordinator, at_owner};
use super::{Lag, Listing, MEMBERS_MAX, Member, PartitionLag, Reader, ReaderKind};
use crate::http::error::AdminResult;
use crate::http::extract::{Params, Topic};
use crate::http::responses::Collected;
use crate::http::targets::{self, TOPICS_AT_A_TIME};
use crate::readers::kafka_groups;
use crate::{KafkaGroup, Service};

/// The survey of each partition that has been used, by its number.
type Surveys = Vec<(u32, Survey)>;

pub(super) async fn serve(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    params: Params,
) -> AdminResult<Collected<Listing>> {
    let wanted = Wanted { name: params.get("name"), has_groups: true };
    let body = list(&service, &caller, &topic, wanted).await?;
    Ok(Collected { is_partial: !body.problems.is_empty(), body })
}

#[derive(Clone, Copy)]
pub(crate) struct Wanted<'a> {
    pub(crate) name: Option<&'a str>,
    /// Whether Kafka's groups are included, for which every coordinator must respond.
    pub(crate) has_groups: bool,
}

impl Listing {
    /// Returns the value of a part, or notes that the part is unavailable.
    fn tolerate<T>(&mut self, part: &str, outcome: AdminResult<T>) -> AdminResult<Option<T>> {
        match outcome {
            Err(error) if error.is_transient() => {
                self.problems.push(format!("{part} could not be read: {error}"));
                Ok(None)
            }
            outcome => outcome.map(Some),
        }
    }
}

/// Returns the readers of a topic or a partition.
pub(crate) async fn list(
    service: &Arc<BrokerService>,
    caller: &Caller,
    topic: &TopicName,
    wanted: Wanted<'_>,
) -> AdminResult<Listing> {
    let mut listing = Listing::default();
    let mut groups = Vec::new();
    if wanted.has_groups && topic.domain() == Domain::Persistent {
        let found = kafka_groups::groups(service, caller, topic, false).await;
        groups = listing.tolerate("Kafka's groups", found)?.unwrap_or_default();
        groups.retain(|group| wanted.name.is_none_or(|name| name == group.group));
    }
    let partitions = targets::used(service, topic).await?;
    let asked =
        stream::iter(partitions.clone()).map(|partition| survey(service, partition, wanted.name, &groups));
    let outcomes: Vec<_> = asked.buffered(TOPICS_AT_A_TIME).collect().await;
    let mut surveys = Surveys::new();
    for (partition, outcome) in partitions.iter().zip(outcomes) {
        surveys.extend(listing.tolerate(partition.local(), outcome)?);
    }

    let now_ms = service.clock.unix_ms();
    let mut readers = subscriptions(&surveys, now_ms);
    for group in groups {
        readers.push(kafka_group(group, &surveys, now_ms));
    }
    let completed = stream::iter(readers).map(|mut reader| async move {
        let outcome = add_members(service, caller, topic, &mut reader).await;
        (reader, outcome)
    });
    let completed: Vec<_> = completed.buffered(TOPICS_AT_A_TIME).collect().await;
    for (mut reader, outcome) in completed {
        listing.tolerate(&format!("the kind and the members of {:?}", reader.name), outcome)?;
        reader.lag.is_incomplete |= surveys.len() < partitions.len();
        listing.readers.push(reader);
    }
    listing.readers.sort_by_key(|reader| Reverse(reader.lag.messages));
    Ok(listing)
}

/// Returns the largest backlog among the subscriptions of a topic without partitions, or that of the subscription `only`.
pub(crate) async fn backlog(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    only: Option<&str>,
) -> AdminResult<Lag> {
    if !service.store.topic_exists(topic).await? {
        return Ok(Lag::default());
    }
    let (_, found) = survey(service, topic.clone(), only, &[]).await?;
    let lags = found.subscriptions.iter().map(|subscription| subscription.backlog.lag);
    Ok(lags.max_by_key(|lag| lag.messages).unwrap_or_default())
}

/// Returns how many messages of a subscription are known to wait for their delivery time, if the owner reports that.
pub(crate) async fn delayed(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    subscription: &str,
) -> AdminResult<Option<u64>> {
    let (_, found) = survey(service, topic.clone(), Some(subscription), &[]).await?;
    Ok(found.subscriptions.first().and_then(|subscription| subscription.delayed))
}

async fn survey(
    service: &Arc<BrokerService>,
    partition: TopicName,
    only: Option<&str>,
    groups: &[KafkaGroup],
) -> AdminResult<(u32, Survey)> {
    let number = partition.partition().unwrap_or(0);
    let mut offsets = Vec::new();
    for group in groups.iter().take(SAMPLES_MAX) {
        if let Some(offset) = group.offsets.get(&number.cast_signed()) {
            offsets.push(u64::try_from(*offset).unwrap_or(0));
        }
    }
    let work = Work::Survey { only: only.map(str::to_owned), offsets };
    Ok((number, at_owner(service, &partition, work).await?))
}

impl Reader {
    fn new(name: String, kind: ReaderKind) -> Reader {
        Reader {
            name,
            kind,
            group_namespace: None,
            state: None,
            is_paused: false,
            member_count: 0,
            members: Vec::new(),
            lag: Lag::default(),
            age_seconds: None,
            partitions: Vec::new(),
        }
    }

    fn add_partition(&mut self, partition: PartitionLag, oldest_ms: Option<u64>, now_ms: u64) {
        self.lag.add(partition.lag);
        self.partitions.push(partition);
        self.is_paused = self.partitions.iter().all(|partition| partition.is_paused);
        let age_seconds = oldest_ms.map(|oldest_ms| now_ms.saturating_sub(oldest_ms) / 1_000);
        self.age_seconds = self.age_seconds.max(age_seconds);
    }

    fn set_members(&mut self, mut members: Vec<Member>) {
        self.member_count = members.len() as u64;
        members.truncate(MEMBERS_MAX);
        self.members = members;
    }
}

fn subscriptions(surveys: &Surveys, now_ms: u64) -> Vec<Reader> {
    // A consumer of a partitioned topic is attached to each partition, over connections to several brokers. So its name and
    // its host identify it, and its number among the consumers of a partition that have the same ones.
    type Identity<'a> = (&'a str, &'a str, usize);
    let mut by_name = BTreeMap::<&str, (Reader, BTreeMap<Identity<'_>, Member>)>::new();
    for (partition, survey) in surveys {
        for found in &survey.subscriptions {
            let new = || (Reader::new(found.name.clone(), ReaderKind::Subscription), BTreeMap::new());
            let (reader, members) = by_name.entry(&found.name).or_insert_with(new);
            reader.kind = found.group_kind.unwrap_or(reader.kind);
            let lag = PartitionLag {
                partition: *partition,
                lag: found.backlog.lag,
                offset: None,
                is_paused: found.is_paused,
            };
            reader.add_partition(lag, found.backlog.oldest_ms, now_ms);
            let mut namesakes = BTreeMap::new();
            for consumer in &found.consumers {
                let host = consumer.address.rsplit_once(':').map_or(&*consumer.address, |(host, _)| host);
                let number = namesakes.entry((&consumer.name, host)).or_insert(0);
                *number += 1;
                let member = members.entry((&consumer.name, host, *number));
                member
                    .or_insert_with(|| Member { address: host.to_owned(), ..consumer.clone() })
                    .partitions
                    .push(*partition);
                reader.state = Some(found.mode.clone());
            }
        }
    }
    let mut readers = Vec::new();
    for (mut reader, members) in by_name.into_values() {
        reader.set_members(members.into_values().collect());
        readers.push(reader);
    }
    readers
}

fn kafka_group(group: KafkaGroup, surveys: &Surveys, now_ms: u64) -> Reader {
    let mut reader = Reader::new(group.group, ReaderKind::KafkaGroup);
    reader.group_namespace = Some(group.namespace);
    reader.state = Some(group.state);
    reader.member_count = group.members as u64;
    for (partition, survey) in surveys {
        let Some(committed) = group.offsets.get(&partition.cast_signed()) else { continue };
        let offset = u64::try_from(*committed).ok();
        let (start, end) = survey.offsets;
        let lag = Lag::exact(end.saturating_sub(start.max(offset.unwrap_or(0))));
        let oldest_ms = survey.times_ms.get(&offset.unwrap_or(0)).copied();
        reader.add_partition(
            PartitionLag { partition: *partition, lag, offset, is_paused: false },
            oldest_ms,
            now_ms,
        );
    }
    reader
}

/// Replaces a subscription's consumers with the clients of the protocol that uses it, and finds a group's members.
async fn add_members(
    service: &Arc<BrokerService>,
    caller: &Caller,
    topic: &TopicName,
    reader: &mut Reader,
) -> AdminResult<()> {
    let whole = topic.without_partition();
    if let Some(namespace) = &reader.group_namespace {
        if reader.member_count > 0 && may_describe(service, caller, namespace, &reader.name).await? {
            let members = group_members(service, format!("{namespace}/{}", reader.name), &whole).await?;
            reader.set_members(members);
        }
        return Ok(());
    }
    let mut found = None;
    for (_, inspection) in service.inspections() {
        if found.is_none() && topic.domain() == Domain::Persistent {
            found = inspection.clients(service, &whole, &reader.name).await?;
        }
    }
    match found {
        None => return Ok(()),
        Some(Clients::Queue(consumers)) => {
            reader.kind = ReaderKind::Queue;
            reader.members.clear();
            reader.member_count = consumers;
        }
        Some(Clients::ShareGroup(group)) => {
            reader.kind = ReaderKind::ShareGroup;
            // The subscription's consumers must not be listed in place of the members after a failure.
            reader.members.clear();
            let namespace = Vec::from_iter(group.split('/').take(2)).join("/");
            let is_allowed = may_describe(service, caller, &namespace, &reader.name).await?;
            reader.set_members(group_members(service, group, &whole).await?);
            if !is_allowed {
                reader.members.clear();
            }
        }
        Some(Clients::RocketmqGroup(members)) => {
            reader.kind = ReaderKind::RocketmqGroup;
            reader.set_members(members);
        }
    }
    reader.state = None;
    Ok(())
}

/// Returns whether the caller may see the members of a Kafka group, which can belong to another tenant than its topic.
async fn may_describe(node: &Node, caller: &Caller, namespace: &str, group: &str) -> AdminResult<bool> {
    let describing = Object::Group(namespace.parse()?, group.to_owned()).permission(Operation::Describe);
    Ok(node.access.allows(caller, &describing).await?)
}

async fn group_members(
    service: &Arc<BrokerService>,
    group: String,
    topic: &TopicName,
) -> AdminResult<Vec<Member>> {
    let work = Work::Members { group: group.clone(), topic: topic.to_string() };
    at_coordinator(service, &group, work).await
}
