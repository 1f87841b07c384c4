//! Resets, pauses and deletes a reader of any kind.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::NoContent;
use axum::{Extension, Json};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::access::rules::Operation;
use magnetar_broker_metadata::access::{Caller, Object};
use magnetar_common::topic_name::TopicName;

use super::measuring::{Place, Target};
use super::owner::{Work, at_coordinator, at_owner};
use super::{Lag, Listing, PartitionLag, PartitionReset, Reader, ReaderKind, Reset, Wanted, list};
use crate::Service;
use crate::browse::Query;
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{Params, Subscription, Topic};
use crate::http::targets;

/// The value of `groupNamespace` that selects the reader that is not a Kafka group.
const NO_NAMESPACE: &str = "none";

pub(crate) async fn preview_reset(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    params: Params,
) -> AdminResult<Json<Reset>> {
    let target = target(&service, &params)?;
    let chosen = Chosen::find(&service, &caller, topic, &name, &params, Operation::Read).await?;
    let partitions = chosen.plan(target, &params).await?;
    Ok(Json(Reset { is_applied: false, warning: chosen.warning(&partitions), partitions }))
}

pub(super) async fn reset(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    params: Params,
) -> AdminResult<Json<Reset>> {
    let target = target(&service, &params)?;
    let chosen = Chosen::find(&service, &caller, topic, &name, &params, Operation::Read).await?;
    let partitions = chosen.plan(target, &params).await?;
    if chosen.reader.kind == ReaderKind::KafkaGroup {
        let offsets = partitions.iter().filter_map(|plan| Some((plan.partition.cast_signed(), plan.offset?)));
        chosen.change_offsets(Some(offsets.collect())).await?;
    } else {
        let numbers = Vec::from_iter(partitions.iter().map(|plan| plan.partition));
        chosen.in_partitions(numbers, &|| Work::Move { subscription: name.clone(), target }).await?;
    }
    Ok(Json(Reset { is_applied: true, warning: chosen.warning(&partitions), partitions }))
}

pub(super) async fn pause(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    params: Params,
) -> AdminResult<NoContent> {
    Chosen::find(&service, &caller, topic, &name, &params, Operation::Read)
        .await?
        .set_paused(&caller, true)
        .await
}

pub(super) async fn resume(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    params: Params,
) -> AdminResult<NoContent> {
    Chosen::find(&service, &caller, topic, &name, &params, Operation::Read)
        .await?
        .set_paused(&caller, false)
        .await
}

/// Deletes a subscription, or the offsets that a Kafka group has in the topic.
pub(super) async fn remove(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    params: Params,
) -> AdminResult<NoContent> {
    if topic.partition().is_some() {
        return Err(AdminError::precondition("a reader is deleted in all partitions; name the whole topic"));
    }
    let chosen = Chosen::find(&service, &caller, topic, &name, &params, Operation::Delete).await?;
    let reader = &chosen.reader;
    match reader.kind {
        ReaderKind::KafkaGroup => chosen.change_offsets(None).await?,
        ReaderKind::Queue => {
            return Err(AdminError::precondition(
                "the reader is a queue; delete it with `magnetar admin queues delete`",
            ));
        }
        kind if reader.member_count > 0 && !params.flag("force") => {
            let kind = kind.name();
            return Err(AdminError::precondition(format!(
                "the {kind} has members; stop them, or use --force"
            )));
        }
        // A queue's engine stays attached for a while after its last member has left.
        kind => {
            let force = params.flag("force") || kind != ReaderKind::Subscription;
            let numbers = Vec::from_iter(reader.partitions.iter().map(|lag| lag.partition));
            chosen.in_partitions(numbers, &|| Work::Delete { subscription: name.clone(), force }).await?;
        }
    }
    Ok(NoContent)
}

/// Returns the reader that [`remove`] would delete.
pub(crate) async fn to_delete(
    service: &Arc<BrokerService>,
    caller: &Caller,
    topic: TopicName,
    name: &str,
    params: &Params,
) -> AdminResult<Reader> {
    Ok(Chosen::find(service, caller, topic, name, params, Operation::Delete).await?.reader)
}

fn number<T: std::str::FromStr>(name: &str, text: &str) -> AdminResult<T> {
    text.parse().map_err(|_| AdminError::bad_request(format!("{name} must be a whole number, not {text:?}")))
}

fn target(node: &Node, params: &Params) -> AdminResult<Target> {
    let missing = || {
        AdminError::bad_request(
            "name one target: --to earliest, --to latest, --since TIME or --offset NUMBER",
        )
    };
    match (params.get("to"), params.get("since"), params.get("offset")) {
        (Some("earliest"), None, None) => Ok(Target::Earliest),
        (Some("latest"), None, None) => Ok(Target::Latest),
        (None, Some(since), None) => {
            let query = Query::parse(vec![("since".to_owned(), since.to_owned())])?;
            query.since_ms(node.clock.unix_ms())?.map(Target::Time).ok_or_else(missing)
        }
        (None, None, Some(offset)) => number("offset", offset).map(Target::Offset),
        _ => Err(missing()),
    }
}

/// The reader that a request names.
struct Chosen<'a> {
    service: &'a Arc<BrokerService>,
    topic: TopicName,
    /// The topic that stores each partition.
    partitions: BTreeMap<u32, TopicName>,
    reader: Reader,
}

impl<'a> Chosen<'a> {
    /// Finds the reader, and checks the permission for a group. The route has checked that for the topic.
    async fn find(
        service: &'a Arc<BrokerService>,
        caller: &Caller,
        topic: TopicName,
        name: &str,
        params: &Params,
        operation: Operation,
    ) -> AdminResult<Chosen<'a>> {
        let namespace = params.get("groupNamespace");
        let wanted = Wanted { name: Some(name), has_groups: namespace != Some(NO_NAMESPACE) };
        let Listing { mut readers, problems } = list(service, caller, &topic, wanted).await?;
        // A change must not miss a partition, or take a reader for another kind.
        if let Some(problem) = problems.first() {
            return Err(AdminError::new(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("{problem}; nothing was changed"),
            ));
        }
        if namespace.is_some() && wanted.has_groups {
            readers.retain(|reader| reader.group_namespace.as_deref() == namespace);
        }
        let reader =
            readers.pop().ok_or_else(|| AdminError::not_found(format!("reader {name:?} of {topic}")))?;
        if !readers.is_empty() {
            return Err(AdminError::conflict(format!(
                "several readers are named {name:?}; set --group-namespace to a Kafka group's namespace, or to none"
            )));
        }
        if let Some(namespace) = &reader.group_namespace {
            let permission = Object::Group(namespace.parse()?, name.to_owned()).permission(operation);
            service.access.check(caller, &permission).await?;
        }
        let names = targets::expand(service, &topic).await?;
        let partitions = names.into_iter().map(|name| (name.partition().unwrap_or(0), name)).collect();
        Ok(Chosen { service, topic, partitions, reader })
    }

    fn partition(&self, number: u32) -> AdminResult<&TopicName> {
        self.partitions.get(&number).ok_or_else(|| AdminError::not_found(format!("partition {number}")))
    }

    /// Finds the target in each partition. It changes nothing, so an invalid target leaves the reader where it is.
    async fn plan(&self, target: Target, params: &Params) -> AdminResult<Vec<PartitionReset>> {
        let needs_offset = self.reader.kind == ReaderKind::KafkaGroup;
        let mut lags = self.reader.partitions.clone();
        if needs_offset {
            // As with Kafka's own tool, a group also gets an offset where it has committed none.
            let known = BTreeMap::from_iter(lags.drain(..).map(|lag| (lag.partition, lag)));
            for partition in self.partitions.keys().copied() {
                let unread = PartitionLag { partition, lag: Lag::default(), offset: None, is_paused: false };
                lags.push(known.get(&partition).copied().unwrap_or(unread));
            }
        }
        if let Some(only) = params.get("partition") {
            let only: u32 = number("partition", only)?;
            lags.retain(|lag| lag.partition == only);
            if lags.is_empty() {
                return Err(AdminError::not_found(format!("a position of the reader in partition {only}")));
            }
        } else if matches!(target, Target::Offset(_)) && self.partitions.len() > 1 {
            return Err(AdminError::bad_request("an offset belongs to one partition; add --partition"));
        }
        let mut plans = Vec::new();
        for lag in lags {
            let partition = self.partition(lag.partition)?;
            let place = if targets::is_used(self.service, partition).await? {
                let subscription = (!needs_offset).then(|| self.reader.name.clone());
                at_owner(self.service, partition, Work::Locate { target, needs_offset, subscription }).await?
            } else if matches!(target, Target::Offset(1..)) {
                return Err(AdminError::precondition(format!(
                    "{partition} is empty, so its only offset is 0"
                )));
            } else {
                Place { offset: Some(0), lag: Lag::default(), skipped: Some(Lag::default()) }
            };
            // Only a group has read everything before one place and nothing after it.
            let skipped =
                if needs_offset { lag.lag.beyond(place.lag) } else { place.skipped.unwrap_or(Lag::UNKNOWN) };
            plans.push(PartitionReset {
                partition: lag.partition,
                lag_before: lag.lag,
                lag_after: place.lag,
                skipped,
                offset: place.offset,
            });
        }
        Ok(plans)
    }

    fn warning(&self, plans: &[PartitionReset]) -> Option<String> {
        let goes_back = plans
            .iter()
            .any(|plan| plan.lag_after.messages + plan.skipped.messages > plan.lag_before.messages);
        let text = "A queue's length limit and TTL apply to the messages that return, and can drop or dead-letter them.";
        (goes_back && self.reader.kind == ReaderKind::Queue).then(|| text.to_owned())
    }

    async fn in_partitions(&self, numbers: Vec<u32>, work: &(dyn Fn() -> Work + Sync)) -> AdminResult<()> {
        for (done, number) in numbers.into_iter().enumerate() {
            match at_owner::<()>(self.service, self.partition(number)?, work()).await {
                Ok(()) => {}
                Err(error) if done == 0 => return Err(error),
                Err(error) => {
                    return Err(error.with_hint(format!("only the partitions before {number} were changed")));
                }
            }
        }
        Ok(())
    }

    async fn set_paused(&self, caller: &Caller, is_paused: bool) -> AdminResult<NoContent> {
        if self.reader.kind == ReaderKind::KafkaGroup {
            return Err(AdminError::precondition(
                "a Kafka group cannot be paused, because a fetch does not name its group; stop its consumers",
            ));
        }
        let numbers = Vec::from_iter(self.reader.partitions.iter().map(|lag| lag.partition));
        let work = || Work::Pause { subscription: self.reader.name.clone(), is_paused };
        let retries = self.retry_topic(caller).await?;
        // A message that a consumer already holds can fail after the pause, and its retry may be the group's first.
        if let Some(topic) = &retries
            && is_paused
            && self.reader.kind == ReaderKind::RocketmqGroup
        {
            at_owner::<()>(
                self.service,
                topic,
                Work::PrepareRetries { subscription: self.reader.name.clone() },
            )
            .await?;
        }
        self.in_partitions(numbers, &work).await?;
        if let Some(topic) = &retries
            && let Err(error) = at_owner::<()>(self.service, topic, work()).await
            && !error.is_not_found()
        {
            return Err(error.with_hint(format!("the reader was changed, but not in {topic}")));
        }
        Ok(NoContent)
    }

    /// Returns the topic from which the reader gets its retries. All topics of its group share it.
    async fn retry_topic(&self, caller: &Caller) -> AdminResult<Option<TopicName>> {
        let name = &self.reader.name;
        for (_, inspection) in self.service.inspections() {
            let Some(topic) = inspection.retry_topic(&self.topic, name) else { continue };
            if self.reader.kind == ReaderKind::RocketmqGroup
                || self.service.store.topic_exists(&topic).await?
            {
                let group = Object::Group(self.topic.namespace().clone(), name.clone());
                self.service.access.check(caller, &group.permission(Operation::Read)).await?;
                return Ok(Some(topic));
            }
        }
        Ok(None)
    }

    async fn change_offsets(&self, offsets: Option<BTreeMap<i32, u64>>) -> AdminResult<()> {
        let namespace = self.reader.group_namespace.as_deref().unwrap_or_default();
        let group = format!("{namespace}/{}", self.reader.name);
        let topic = self.topic.without_partition().to_string();
        at_coordinator(self.service, &group, Work::ChangeOffsets { group: group.clone(), topic, offsets })
            .await
    }
}
