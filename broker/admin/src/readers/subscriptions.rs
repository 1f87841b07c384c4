//! Serves the subscription operations of a topic. On a partitioned topic, an operation applies to all
//! partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::response::NoContent;
use axum::{Extension, Json};
use magnetar_broker_cluster::calls::routes::{self, TopicRead};
use magnetar_broker_cluster::node::partitions;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_topic::retention::ReaderChange;
use magnetar_broker_topic::{Acked, Handle, SeekTarget, SourcePosition, StartPosition, TopicError};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::Position;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{
    JsonBody, Last, OptionalBody, Params, Subscription, Topic, check_new_subscription,
};
use crate::http::routes::Requirement::{Consume, ConsumeAll};
use crate::http::routes::{get, post, put};
use crate::http::targets;
use crate::messages::entries;
use crate::messages::message_id::{MessageId, MessageIds, ack_set_from, start_in_batch};
use crate::readers::backlog;
use crate::readers::replay::all_but;
use crate::readers::subscription_changes::{self, Selection};
use crate::topics::check_properties_size;
use crate::{Routes, Service, plan};

pub(crate) fn names() -> Routes {
    Routes::new().route("/{tenant}/{namespace}/{topic}/subscriptions", get(Consume, list))
}

pub(crate) fn routes() -> Routes {
    let subscription_routes = Routes::new()
        .route(
            "/",
            put(Consume, create)
                .delete(Consume, remove)
                .planned(plan::deletions::unsubscribe)
                .query(&["force"]),
        )
        .route("/skip_all", post(Consume, skip_all).planned(plan::deletions::skip_all))
        .route("/skip/{count}", post(Consume, skip).planned(plan::deletions::skip))
        .route("/skipByMessageIds", post(Consume, skip_ids).planned(plan::deletions::skip_ids))
        .route("/resetcursor", post(Consume, reset_to_message).planned(plan::deletions::reset_to_message))
        .route("/resetcursor/{count}", post(Consume, reset_to_time).planned(plan::deletions::reset_to_time))
        .route("/expireMessages", post(Consume, expire_up_to).planned(plan::deletions::expire_up_to))
        .route("/expireMessages/{count}", post(Consume, expire).planned(plan::deletions::expire))
        .route("/properties", get(Consume, properties).put(Consume, set_properties))
        .route("/analyzeBacklog", post(Consume, backlog::analyze))
        .route("/replicatedSubscriptionStatus", get(Consume, is_replicated).post(Consume, set_replicated));
    names()
        .route(
            "/{tenant}/{namespace}/{topic}/all_subscription/expireMessages/{count}",
            post(ConsumeAll, expire_all).planned(plan::deletions::expire_all),
        )
        .route("/{tenant}/{namespace}/{topic}/followSource", post(ConsumeAll, follow_source).warning("The subscriptions skip the messages that the source cluster's subscriptions have acknowledged."))
        .nest("/{tenant}/{namespace}/{topic}/subscription/{subscription}", subscription_routes)
}

/// Applies a change to the selected subscriptions of a topic, or of all its partitions.
async fn on_each<C, F>(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    which: Selection,
    change: C,
) -> AdminResult<NoContent>
where
    C: Fn(Handle, String) -> F + Send + Sync + 'static,
    F: Future<Output = Result<(), TopicError>> + Send + 'static,
{
    let topics = targets::expand(service, topic).await?;
    subscription_changes::apply(service, topics, which, false, change).await?;
    Ok(NoContent)
}

async fn list(service: Service, Topic(topic): Topic) -> AdminResult<Json<BTreeSet<String>>> {
    let mut names = BTreeSet::new();
    for name in targets::expand(&service, &topic).await? {
        // A partition that was never used has no subscriptions, and loading it would create it.
        if name != topic && !service.store.topic_exists(&name).await? {
            continue;
        }
        names.extend(targets::load(&service, &name).await?.subscriptions().await?);
    }
    Ok(Json(names))
}

/// Creates a subscription, at the latest message unless the body gives a position. A missing topic is
/// auto-created where that is allowed.
async fn create(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    body: OptionalBody<MessageId>,
) -> AdminResult<NoContent> {
    // When a broker adds a partition, it copies the existing subscriptions through this path, even those
    // whose names are not valid for new subscriptions.
    let is_copy = match check_new_subscription(&name) {
        Ok(()) => false,
        Err(_) if partitions::first_partition_has(&service, &topic, &name).await? => true,
        Err(error) => return Err(error),
    };
    let id = body.json()?;
    let start = id.as_ref().map_or(Ok(StartPosition::Latest), MessageId::start)?;
    let properties = id.map(MessageId::into_properties).unwrap_or_default();
    check_properties_size(&properties)?;
    service.check_creation(&caller, &topic).await?;
    service.topics.partitions_for_use(&topic, true).await?;
    let create = move |topic: Handle, name: String| {
        let start = start.clone();
        let properties = properties.clone();
        async move {
            if is_copy {
                return topic.copy_subscription(&name, start, properties).await;
            }
            topic.create_subscription(&name, start, properties).await?;
            // A registration that a deleted group has left would let the retention take this subscription's backlog.
            if topic.record().await?.kind_of(&name).is_group_with_cursor() {
                topic.change_readers(ReaderChange::RemoveSubscription(name)).await?;
            }
            Ok(())
        }
    };
    let topics = targets::expand(&service, &topic).await?;
    let count = topics.len();
    subscription_changes::apply(&service, topics, Selection::Named(name.clone()), true, create.clone())
        .await?;
    let create_missing = move |topic: Handle, name: String| {
        let creation = create(topic, name);
        async move {
            match creation.await {
                Err(TopicError::Exists(_)) => Ok(()),
                outcome => outcome,
            }
        }
    };
    let added = targets::added_since(&service, &topic, count).await?;
    subscription_changes::apply(&service, added, Selection::Named(name), true, create_missing).await?;
    Ok(NoContent)
}

/// Returns a subscription's properties. All partitions have the same properties, so only the first used one
/// is read.
async fn properties(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
) -> AdminResult<Json<BTreeMap<String, String>>> {
    let used = targets::used(&service, &topic).await?;
    let one = used.first().ok_or_else(|| AdminError::not_found(format!("subscription {name}")))?;
    Ok(Json(targets::load(&service, one).await?.subscription_properties(&name, None).await?))
}

async fn set_properties(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    body: JsonBody<BTreeMap<String, String>>,
) -> AdminResult<NoContent> {
    let properties = body.json()?;
    check_properties_size(&properties)?;
    let set_properties = move |topic: Handle, name: String| {
        let properties = properties.clone();
        async move { topic.subscription_properties(&name, Some(properties)).await.map(drop) }
    };
    on_each(&service, &topic, Selection::Named(name), set_properties).await
}

/// Returns whether a subscription is replicated. All partitions have the same status, so only the first used one is read.
async fn is_replicated(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
) -> AdminResult<Json<BTreeMap<String, bool>>> {
    let topics = targets::used(&service, &topic).await?;
    let Some(first) = topics.first() else { return Ok(Json(BTreeMap::new())) };
    let here = || async {
        let status = targets::load(&service, first).await?.replicated(&name, None).await?;
        AdminResult::Ok(BTreeMap::from([(first.to_string(), status)]))
    };
    let statuses = if *first == topic {
        here().await?
    } else {
        let call = routes::read_topic(first, TopicRead::ReplicationStatus(&name));
        service.calls.call_owner(first, &call, here).await.required()?
    };
    let is_replicated = statuses.into_values().any(|status| status);
    Ok(Json(topics.iter().map(|topic| (topic.to_string(), is_replicated)).collect()))
}

async fn set_replicated(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    body: JsonBody<bool>,
) -> AdminResult<NoContent> {
    let wanted = body.json()?;
    let set = move |topic: Handle, name: String| async move {
        topic.replicated(&name, Some(wanted)).await.map(drop)
    };
    on_each(&service, &topic, Selection::Named(name), set).await
}

#[derive(Deserialize, JsonSchema)]
struct SourcePositions {
    cluster: String,
    /// The mark-delete position of each subscription in that cluster.
    #[schemars(with = "BTreeMap<String, [i64; 2]>")]
    subscriptions: BTreeMap<String, SourcePosition>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct FollowedSource {
    is_complete: bool,
    #[schemars(with = "Option<[i64; 2]>")]
    last_source_position: Option<SourcePosition>,
}

/// Moves the subscriptions of one partition to their positions in the cluster that replicates it here. The caller repeats the
/// request until it is complete.
async fn follow_source(
    service: Service,
    Topic(topic): Topic,
    body: JsonBody<SourcePositions>,
) -> AdminResult<Json<FollowedSource>> {
    let SourcePositions { cluster, subscriptions } = body.json()?;
    let topic = targets::load(&service, &topic).await?;
    let mut is_complete = true;
    for (name, position) in subscriptions {
        check_new_subscription(&name)?;
        is_complete &= topic.follow_source(&name, &cluster, position).await?;
    }
    Ok(Json(FollowedSource { is_complete, last_source_position: topic.last_from(&cluster).await? }))
}

async fn remove(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    params: Params,
) -> AdminResult<NoContent> {
    let force = params.flag("force");
    if !force && topic.partition().is_none() {
        let topics = targets::expand(&service, &topic).await?;
        partitions::check_no_consumers(&service, topics, &name).await?;
    }
    let delete =
        move |topic: Handle, name: String| async move { topic.delete_subscription(&name, force).await };
    on_each(&service, &topic, Selection::Named(name), delete).await
}

async fn skip_all(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
) -> AdminResult<NoContent> {
    let skip = |topic: Handle, name: String| async move { topic.skip_all(&name).await };
    on_each(&service, &topic, Selection::Named(name), skip).await
}

/// Skips `count` messages of a subscription. Returns 405 for a partitioned topic, because a count applies to
/// one partition.
async fn skip(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    Last(count): Last<u64>,
) -> AdminResult<NoContent> {
    targets::load(&service, &topic).await?.skip(&name, count).await?;
    Ok(NoContent)
}

/// Skips the listed messages of a subscription. Returns 405 for a partitioned topic, because a message id
/// belongs to one partition.
async fn skip_ids(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    body: JsonBody<MessageIds>,
) -> AdminResult<NoContent> {
    let ids = body.json()?.positions();
    let topic = targets::load(&service, &topic).await?;
    let mut skipped = Vec::new();
    for (position, index) in ids {
        skipped.push(acknowledgement(&topic, position, index).await?);
    }
    topic.skip_messages(&name, skipped).await?;
    Ok(NoContent)
}

/// Builds the acknowledgement of a whole entry, or of the message with this index in its batch.
async fn acknowledgement(topic: &Handle, position: Position, index: Option<u32>) -> AdminResult<Acked> {
    let Some(index) = index else { return Ok(Acked { position, remaining: Vec::new(), batch_size: None }) };
    let count = match topic.read(position).await? {
        Some(entry) => entries::messages_in(&entry)?,
        None => 0,
    };
    if index >= count {
        let reason = format!("there is no message {index} in entry {position}, so no messages were skipped");
        return Err(AdminError::precondition(reason));
    }
    let remaining = if count > 1 { all_but(index, count) } else { Vec::new() };
    Ok(Acked { position, remaining, batch_size: Some(count) })
}

async fn reset_to_time(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    Last(unix_ms): Last<u64>,
) -> AdminResult<NoContent> {
    let reset = move |topic: Handle, name: String| async move {
        topic.reset_cursor(&name, SeekTarget::PublishTime(unix_ms)).await
    };
    on_each(&service, &topic, Selection::Named(name), reset).await
}

/// Moves a subscription's cursor to a message id. For a partitioned topic, only earliest and latest are
/// accepted; other ids return 405.
async fn reset_to_message(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    body: JsonBody<MessageId>,
) -> AdminResult<NoContent> {
    let id = body.json()?;
    if let end @ (StartPosition::Earliest | StartPosition::Latest) = id.start()? {
        let reset = move |topic: Handle, name: String| {
            let target = SeekTarget::Id(end.clone());
            async move { topic.reset_cursor(&name, target).await }
        };
        return on_each(&service, &topic, Selection::Named(name), reset).await;
    }
    let topic = targets::load(&service, &topic).await?;
    let start = match id.in_batch() {
        // If the entry does not exist, the batch index is ignored and the cursor starts at the next existing
        // entry.
        Some((position, first)) => match topic.read(position).await? {
            Some(entry) => start_in_batch(position, first, entries::messages_in(&entry)?),
            None => id.start()?,
        },
        None => id.start()?,
    };
    topic.reset_cursor(&name, SeekTarget::Id(start)).await?;
    Ok(NoContent)
}

async fn expire(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    Last(age_seconds): Last<u64>,
) -> AdminResult<NoContent> {
    expire_older(&service, &topic, Selection::Named(name), age_seconds).await
}

/// Expires a subscription's messages up to a message id. Returns 405 for a partitioned topic, because a
/// message id belongs to one partition.
async fn expire_up_to(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    body: JsonBody<MessageId>,
) -> AdminResult<NoContent> {
    let id = body.json()?;
    let Some((last, mut included)) = id.entry()? else { return Ok(NoContent) };
    let topic = targets::load(&service, &topic).await?;
    if let Some(index) = id.batch_index()
        && let Some(entry) = topic.read(last).await?
    {
        let size = entries::messages_in(&entry)?;
        let first_kept = index + u32::from(included);
        included = first_kept >= size;
        if (1..size).contains(&first_kept) {
            let remaining = ack_set_from(first_kept, size);
            topic
                .skip_messages(&name, vec![Acked { position: last, remaining, batch_size: Some(size) }])
                .await?;
        }
    }
    topic.expire_up_to(&name, last, included).await?;
    Ok(NoContent)
}

async fn expire_all(
    service: Service,
    Topic(topic): Topic,
    Last(age_seconds): Last<u64>,
) -> AdminResult<NoContent> {
    expire_older(&service, &topic, Selection::All, age_seconds).await
}

async fn expire_older(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    which: Selection,
    age_seconds: u64,
) -> AdminResult<NoContent> {
    let expire = move |topic: Handle, name: String| async move { topic.expire(&name, age_seconds).await };
    on_each(service, topic, which, expire).await
}
