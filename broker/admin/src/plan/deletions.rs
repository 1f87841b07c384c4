//! Plans the changes that delete or skip messages at once.

use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::Method;
use axum::{Extension, Json};
use magnetar_broker_cluster::jobs::within;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_metadata::namespace::Target;
use magnetar_broker_topic::{AMQP_SUBSCRIPTION, COMPACTION_CURSOR, StartPosition};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};
use serde_json::Value;

use super::listed::{self, Listed};
use super::unread::{self, Cut, Readers};
use super::{Plan, Planned, held, no_plan};
use crate::browse::Id;
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{JsonBody, Last, Namespace, Params, Subscription, Tenant, Topic};
use crate::http::{protocols, targets};
use crate::messages::message_id::{MessageId, MessageIds};
use crate::readers::{self, Lag, Start, Work, at_owner};
use crate::{BODY_BYTES_MAX, Service};

type Who = Extension<Caller>;

const DELETES: &str = "The change deletes";
const SKIPS: &str = "The change skips";

pub(crate) async fn delete_topic(service: Service, caller: Who, Topic(topic): Topic) -> Planned {
    let topics = unread::parts_of(&service, &topic).await?;
    let effect = "deleted with its subscriptions and its policies";
    let mut plan = delete_all(&service, &caller, topics, &format!("topic {topic}"), effect).await;
    if topic.domain() == Domain::Persistent {
        held::of_topic(&service, &topic, &mut plan).await;
    }
    Ok(plan)
}

pub(crate) async fn truncate(service: Service, caller: Who, Topic(topic): Topic) -> Planned {
    let topics = unread::parts_of(&service, &topic).await?;
    Ok(delete_all(&service, &caller, topics, &format!("topic {topic}"), "emptied").await)
}

pub(crate) async fn delete_namespace(
    service: Service,
    caller: Who,
    Namespace(name): Namespace,
    params: Params,
) -> Planned {
    targets::policies(&service, &name).await?;
    service.access.check_may_delete_pools(&caller.0, &Target::Namespace(name.clone())).await?;
    let what = format!("namespace {name}");
    delete_namespaces(&service, &caller, &what, &[name], &params).await
}

pub(crate) async fn delete_tenant(
    service: Service,
    caller: Who,
    Tenant(name): Tenant,
    params: Params,
) -> Planned {
    let namespaces = service.store.namespaces(&name).await?;
    delete_namespaces(&service, &caller, &format!("tenant {name}"), &namespaces, &params).await
}

async fn delete_namespaces(
    service: &Arc<BrokerService>,
    caller: &Caller,
    what: &str,
    namespaces: &[NamespaceName],
    params: &Params,
) -> Planned {
    if !params.flag("force") {
        return Ok(Json(Plan::with_effect(format!("The {what} is deleted if it is empty."))));
    }
    let topics = listed::topics_of(service, namespaces).await?;
    let bound = if topics.has_more { "at least " } else { "" };
    let effect = format!("deleted with {bound}{}", unread::topics(topics.topics.len()));
    let mut plan = delete_all(service, caller, topics, what, &effect).await;
    held::of_namespaces(service, namespaces, &mut plan).await;
    Ok(plan)
}

async fn delete_all(
    service: &Arc<BrokerService>,
    caller: &Caller,
    topics: impl Into<Listed>,
    subject: &str,
    effect: &str,
) -> Json<Plan> {
    let mut plan = Plan::with_effect(format!("The {subject} is {effect}."));
    let tally =
        unread::count_alike(service, caller, topics, &[Cut::deleting(Readers::All, Start::End)]).await;
    let stored = tally.stored;
    tally.report(DELETES, &mut plan);
    if stored.messages.messages > plan.unread_messages.messages {
        plan.warnings
            .push(format!("The {subject} loses {} in all.", unread::messages(stored.messages, "stored")));
    }
    if stored.is_compacted {
        plan.unread_messages.is_incomplete = true;
        plan.warnings.push(format!(
            "The {subject} also loses its compacted messages, which were not counted and may be the only copies of their keys."
        ));
    }
    Json(plan)
}

pub(crate) async fn unsubscribe(
    service: Service,
    caller: Who,
    Topic(topic): Topic,
    Subscription(name): Subscription,
) -> Planned {
    if name == COMPACTION_CURSOR {
        let warning = format!(
            "The change deletes the compacted view of {topic}, which may hold the only copy of a key."
        );
        return Ok(Json(Plan { warnings: vec![warning], ..Plan::default() }));
    }
    let Json(mut plan) =
        skip_in_topic(&service, &caller, &topic, Readers::Cursor(name.clone()), Start::End).await?;
    plan.effects.push(format!("The subscription {name:?} of {topic} is deleted."));
    Ok(Json(plan))
}

pub(crate) async fn skip_all(
    service: Service,
    caller: Who,
    Topic(topic): Topic,
    Subscription(name): Subscription,
) -> Planned {
    skip_in_topic(&service, &caller, &topic, Readers::Cursor(name), Start::End).await
}

pub(crate) async fn skip(
    service: Service,
    caller: Who,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    Last(entries): Last<u64>,
) -> Planned {
    skip_in_topic(&service, &caller, &topic, Readers::Cursor(name), Start::AfterEntries(entries)).await
}

pub(crate) async fn skip_ids(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    body: JsonBody<MessageIds>,
) -> Planned {
    let positions = body.json()?.positions();
    let ids = Vec::from_iter(positions.into_iter().map(|(position, index)| Id {
        position,
        partition: None,
        index,
    }));
    unread::parts_of(&service, &topic).await?;
    let counting = at_owner(&service, &topic, Work::CountUnread { subscription: name.clone(), ids });
    let skipped = match within(&service.clock, unread::COUNT_TIMEOUT, counting).await {
        Some(Ok(skipped)) => skipped,
        Some(Err(error)) if error.is_not_found() => return Err(error),
        _ => Lag::UNKNOWN,
    };
    Ok(Json(losing(SKIPS, skipped, &format!("the subscription {name:?}"))))
}

pub(crate) async fn reset_to_time(
    service: Service,
    caller: Who,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    Last(unix_ms): Last<u64>,
) -> Planned {
    skip_in_topic(&service, &caller, &topic, Readers::Cursor(name), Start::PublishTime(unix_ms)).await
}

pub(crate) async fn seek(
    service: Service,
    caller: Who,
    topic: Topic,
    subscription: Subscription,
    params: Params,
) -> Planned {
    let unix_ms = params.get("timestamp").and_then(|text| text.parse().ok());
    let unix_ms = unix_ms.ok_or_else(|| AdminError::bad_request("timestamp must be a whole number"))?;
    reset_to_time(service, caller, topic, subscription, Last(unix_ms)).await
}

pub(crate) async fn reset_to_message(
    service: Service,
    caller: Who,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    body: JsonBody<MessageId>,
) -> Planned {
    let id = body.json()?;
    let kept = match id.start()? {
        StartPosition::Earliest => Start::First,
        StartPosition::Latest => Start::End,
        StartPosition::At { position, .. } => {
            let (position, index) = id.in_batch().unwrap_or((position, 0));
            Start::at(position, index)
        }
    };
    skip_in_topic(&service, &caller, &topic, Readers::Cursor(name), kept).await
}

pub(crate) async fn expire_up_to(
    service: Service,
    caller: Who,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    body: JsonBody<MessageId>,
) -> Planned {
    let id = body.json()?;
    let kept = match (id.entry()?, id.batch_index()) {
        (None, _) => Start::First,
        (Some((last, is_included)), Some(index)) => Start::at(last, index + u32::from(is_included)),
        (Some((last, is_included)), None) => Start::Entry {
            ledger: last.ledger_id.0,
            entry: last.entry_id.0.saturating_add(is_included.into()),
            index: 0,
        },
    };
    skip_in_topic(&service, &caller, &topic, Readers::Cursor(name), kept).await
}

pub(crate) async fn expire(
    service: Service,
    caller: Who,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    Last(age_seconds): Last<u64>,
) -> Planned {
    skip_in_topic(&service, &caller, &topic, Readers::Cursor(name), younger_than(&service, age_seconds)).await
}

pub(crate) async fn expire_all(
    service: Service,
    caller: Who,
    Topic(topic): Topic,
    Last(age_seconds): Last<u64>,
) -> Planned {
    skip_in_topic(&service, &caller, &topic, Readers::Cursors, younger_than(&service, age_seconds)).await
}

fn younger_than(node: &Node, age_seconds: u64) -> Start {
    Start::Time(node.clock.unix_ms().saturating_sub(age_seconds.saturating_mul(1_000)))
}

async fn skip_in_topic(
    service: &Arc<BrokerService>,
    caller: &Caller,
    topic: &TopicName,
    readers: Readers,
    kept: Start,
) -> Planned {
    let topics = unread::parts_of(service, topic).await?;
    let tally = unread::count_alike(service, caller, topics, &[Cut::deleting(readers.clone(), kept)]).await;
    let mut plan = Plan::default();
    if let Readers::Cursor(name) = readers
        && tally.is_complete()
        && !tally.has_reader
    {
        plan.effects.push(format!("No stored part of {topic} has a subscription {name:?}."));
    }
    tally.report(SKIPS, &mut plan);
    Ok(Json(plan))
}

pub(crate) async fn skip_in_namespace(
    service: Service,
    caller: Who,
    Namespace(namespace): Namespace,
    Subscription(name): Subscription,
) -> Planned {
    skip_everywhere(&service, &caller, namespace, Readers::Cursor(name)).await
}

pub(crate) async fn skip_all_in_namespace(
    service: Service,
    caller: Who,
    Namespace(namespace): Namespace,
) -> Planned {
    skip_everywhere(&service, &caller, namespace, Readers::Cursors).await
}

async fn skip_everywhere(
    service: &Arc<BrokerService>,
    caller: &Caller,
    namespace: NamespaceName,
    readers: Readers,
) -> Planned {
    targets::policies(service, &namespace).await?;
    let topics = listed::topics_of(service, &[namespace]).await?;
    let mut plan = Plan::default();
    unread::count_alike(service, caller, topics, &[Cut::deleting(readers, Start::End)])
        .await
        .report(SKIPS, &mut plan);
    Ok(Json(plan))
}

pub(crate) async fn reset_reader(
    service: Service,
    caller: Who,
    topic: Topic,
    Subscription(name): Subscription,
    params: Params,
) -> Planned {
    let Json(reset) =
        readers::preview_reset(service, caller, topic, Subscription(name.clone()), params).await?;
    let mut skipped = Lag::default();
    let mut lag = Lag::default();
    for partition in &reset.partitions {
        skipped.add(partition.skipped);
        lag.add(partition.lag_after);
    }
    let mut plan = losing(SKIPS, skipped, &format!("the reader {name:?}"));
    plan.effects.push(format!("The lag of the reader {name:?} becomes {lag}."));
    plan.warnings.extend(reset.warning);
    Ok(Json(plan))
}

pub(crate) async fn delete_reader(
    service: Service,
    caller: Who,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    params: Params,
) -> Planned {
    let reader = readers::to_delete(&service, &caller, topic, &name, &params).await?;
    let what = format!("the {} {name:?}", reader.kind.name());
    let mut plan = losing(SKIPS, reader.lag, &what);
    plan.effects.push(format!("The position of {what} is deleted."));
    Ok(Json(plan))
}

/// Plans the deletion of one backup, or a prune. Without `force`, both keep the backups that topics read from.
pub(crate) async fn delete_backups(params: Params) -> Planned {
    let mut plan = Plan::default();
    if let Some(id) = params.get("id") {
        plan.warnings
            .push(format!("The backup {id} is deleted if it exists, and cannot be restored afterwards."));
    }
    if params.flag("force") {
        plan.warnings.push("Topics that still read from a deleted backup lose those messages.".to_owned());
    }
    Ok(Json(plan))
}

fn losing(lead: &str, unread_messages: Lag, reader: &str) -> Plan {
    let mut plan = Plan { unread_messages, ..Plan::default() };
    if unread_messages != Lag::default() {
        plan.warnings.push(format!("{lead} {} of {reader}.", unread::messages(unread_messages, "unread")));
    }
    plan
}

/// Plans the changes of queues, exchanges and bindings in RabbitMQ's management API, which has no routes here.
pub(super) async fn of_management_api(service: Arc<BrokerService>, request: Request) -> Planned {
    let (mut head, _) = request.into_parts();
    let path = head.uri.path().to_owned();
    let segments = Vec::from_iter(path.split('/').skip(1));
    let (vhost, queue) = match (&head.method, &segments[..]) {
        (&Method::DELETE, ["api", "queues", vhost, queue] | ["api", "queues", vhost, queue, "contents"]) => {
            (vhost, queue)
        }
        (&Method::DELETE, ["api", "exchanges", _, _]) => {
            let effect = "The exchange is deleted with its bindings, so its publishers reach no queue.";
            return Ok(Json(Plan::with_effect(effect.to_owned())));
        }
        (&Method::PUT | &Method::POST, ["api", "queues" | "exchanges", ..])
        | (_, ["api", "bindings", ..]) => {
            return Ok(Json(Plan::default()));
        }
        _ => return Err(no_plan()),
    };
    let is_purge = matches!(segments[..], [_, _, _, _, "contents"]);
    head.method = Method::GET;
    head.uri = format!("/api/queues/{vhost}/{queue}").parse().map_err(AdminError::internal)?;
    let state = read_json(Arc::clone(&service), Request::from_parts(head, Body::empty())).await?;
    if is_purge && state["type"] == "stream" {
        return Err(AdminError::bad_request("the queue is a stream, which cannot be purged"));
    }
    let Some(messages) = state["messages"].as_u64() else {
        let warning = "The messages of the queue were not counted, because its owner has not reported them.";
        return Ok(Json(Plan { warnings: vec![warning.to_owned()], ..Plan::default() }));
    };
    let reader = format!("the queue {:?}", state["name"].as_str().unwrap_or(queue));
    let mut lost = Lag { messages, is_incomplete: false };
    let topic = state["topic"].as_str().and_then(|topic| topic.parse::<TopicName>().ok());
    if let Some(topic) = &topic {
        // The backlog includes the delayed messages, which RabbitMQ's figures leave out.
        let backlog = readers::backlog(&service, topic, Some(AMQP_SUBSCRIPTION)).await?;
        if backlog.messages > lost.messages || backlog.is_incomplete {
            lost = Lag { messages: backlog.messages.max(lost.messages), ..backlog };
        }
    }
    if is_purge {
        // A purge leaves the messages that consumers hold.
        lost.messages = lost.messages.saturating_sub(state["messages_unacknowledged"].as_u64().unwrap_or(0));
        // It also leaves those that wait for their dead letters, which are neither ready nor delayed.
        if let Some((topic, ready)) = topic.as_ref().zip(state["messages_ready"].as_u64())
            && lost.messages > ready
            && let Some(delayed) = readers::delayed(&service, topic, AMQP_SUBSCRIPTION).await?
        {
            lost.messages = lost.messages.min(ready + delayed);
        }
    }
    let mut plan = losing(DELETES, lost, &reader);
    if let Some(topic) = topic.filter(|_| !is_purge) {
        held::of_topic(&service, &topic, &mut plan).await;
    }
    Ok(Json(plan))
}

async fn read_json(service: Arc<BrokerService>, request: Request) -> AdminResult<Value> {
    let response = protocols::fallback(State(service), request).await?;
    let status = response.status();
    let body = to_bytes(response.into_body(), BODY_BYTES_MAX).await.map_err(AdminError::internal)?;
    let value: Value = serde_json::from_slice(&body).unwrap_or_default();
    if !status.is_success() {
        return Err(AdminError::new(
            status,
            value["reason"].as_str().unwrap_or("the queue could not be read"),
        ));
    }
    Ok(value)
}
