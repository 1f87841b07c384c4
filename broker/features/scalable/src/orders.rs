//! Defines and executes the orders that a controller sends to the owner of a segment. Every order is
//! idempotent.

use std::future::ready;
use std::time::Duration;

use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_broker_cluster::calls::{CallError, Endpoint, Route};
use magnetar_broker_cluster::loading::Purpose;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_cluster::node::partitions::TOPICS_AT_A_TIME;
use magnetar_broker_metadata::namespace::LoadError;
use magnetar_broker_metadata::scalable::{Progress, Subscriptions};
use magnetar_broker_topic::policies::Traffic;
use magnetar_broker_topic::{Handle, SeekTarget, StartPosition, TopicError, is_internal_cursor};
use magnetar_common::topic_name::TopicName;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Maximum time that [`Order::Progress`] waits for a segment to drain. It is well below the timeout of calls
/// between brokers.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Minimum delay between checks of whether a segment is drained. The delay is a tenth of the time waited so
/// far, up to `DRAIN_POLL_MAX`.
const DRAIN_POLL_MIN: Duration = Duration::from_millis(3);
const DRAIN_POLL_MAX: Duration = Duration::from_millis(100);

/// The request names the segment, and the reply depends on the order.
pub const ORDER: Endpoint<(String, Order), Value> = Endpoint::new(Route::SegmentOrder);

/// The start position of a new subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Start {
    Earliest,
    Latest,
}

/// A request from the controller to a segment's owner. Each variant documents its reply, if it has one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Order {
    /// Creates the segment and its missing subscriptions. With `writable`, also opens a ledger for the first
    /// producer.
    Open {
        subscriptions: Subscriptions,
        start: Start,
        writable: bool,
    },
    /// Stops the segment from accepting messages. Replies with its durable [`Subscriptions`].
    Seal,
    /// Replies with the segment's [`Traffic`], which is zero while the segment is not loaded.
    Traffic,
    /// Replies with whether producers or consumers are connected.
    IsUsed,
    /// Replies with the subscription's [`Progress`] on the sealed segment. With `silence`, the reply waits
    /// for a limited time until the segment is drained or its consumer has acknowledged nothing for that
    /// long.
    Progress {
        subscription: String,
        silence: Option<Duration>,
    },
    /// Replies with whether the segment is fully consumed and unused, so that it can be deleted.
    Spent,
    /// Replies with the segment's statistics in the REST API's format, or `null` if the segment was never
    /// used.
    Stats,
    Unsubscribe {
        subscription: String,
        force: bool,
    },
    Seek {
        subscription: String,
        unix_ms: u64,
    },
    /// Clears the backlog of one subscription, or of all subscriptions if `subscription` is `None`.
    SkipAll {
        subscription: Option<String>,
    },
    /// Deletes the segment. Policies and schemas are kept, because they belong to the whole topic.
    Delete,
}

/// Sends an order to the segment's owner, and returns the reply.
pub async fn order<T: DeserializeOwned>(
    node: &Node,
    segment: &TopicName,
    order: &Order,
) -> Result<T, CallError> {
    let call = ORDER.call(&(segment.to_string(), order.clone()));
    let answer =
        node.calls.call_owner(segment, &call, || carry_out(node, segment, order)).await.required()?;
    Ok(serde_json::from_value(answer)?)
}

/// Sends an order to the owners of several segments, and returns the replies in the order of `segments`.
pub async fn order_all<T: DeserializeOwned>(
    node: &Node,
    segments: Vec<TopicName>,
    what: &Order,
) -> Result<Vec<T>, CallError> {
    let one = |segment: TopicName| async move { order(node, &segment, what).await };
    stream::iter(segments).map(one).buffered(TOPICS_AT_A_TIME).try_collect().await
}

/// Executes an order on a segment that this broker serves, and returns the reply.
#[magnetar_common::boxed]
pub async fn carry_out(node: &Node, segment: &TopicName, order: &Order) -> Result<Value, CallError> {
    let topics = &node.topics;
    if !node.ownership.is_owned(segment) {
        return Err(LoadError::NotServed(segment.clone()).into());
    }
    let stored = |purpose| topics.load_stored(segment, purpose);
    Ok(match order {
        Order::Open { subscriptions, start, writable } => {
            let purpose = if *writable { Purpose::Publish } else { Purpose::Read };
            json!(
                open(&topics.load_segment(segment, purpose).await?, subscriptions, *start, *writable).await?
            )
        }
        Order::Seal => json!(seal(&topics.load_segment(segment, Purpose::Read).await?).await?),
        Order::Traffic => match topics.get(segment) {
            Some(handle) => json!(handle.traffic().await?.0),
            None => json!(Traffic::default()),
        },
        Order::IsUsed => match topics.get(segment) {
            Some(handle) => {
                json!(handle.gauges().await.map(|gauges| gauges.producers + gauges.consumers > 0)?)
            }
            None => json!(false),
        },
        Order::Progress { subscription, silence } => match stored(Purpose::Read).await? {
            Some(handle) => json!(progress(node, &handle, subscription, *silence).await?),
            None => json!(Progress::Drained),
        },
        Order::Spent => match stored(Purpose::Tidy).await? {
            Some(handle) => json!(handle.is_spent().await?),
            None => json!(true),
        },
        Order::Stats => match stored(Purpose::Read).await? {
            Some(handle) => json!(handle.stats().await?),
            None => Value::Null,
        },
        Order::Unsubscribe { .. } | Order::Seek { .. } | Order::SkipAll { .. } => {
            match stored(Purpose::Read).await? {
                Some(handle) => json!(change_subscription(&handle, order).await?),
                None => Value::Null,
            }
        }
        Order::Delete => match topics.delete(segment, true, ready(())).await {
            Ok(()) | Err(LoadError::NotFound(_)) => Value::Null,
            Err(error) => return Err(error.into()),
        },
    })
}

async fn open(
    handle: &Handle,
    subscriptions: &Subscriptions,
    start: Start,
    writable: bool,
) -> Result<(), TopicError> {
    for (name, properties) in subscriptions {
        let start = if start == Start::Earliest { StartPosition::Earliest } else { StartPosition::Latest };
        match handle.copy_subscription(name, start, properties.clone()).await {
            Ok(()) | Err(TopicError::Exists(_)) => {}
            Err(error) => return Err(error),
        }
    }
    if writable { handle.prepare().await } else { Ok(()) }
}

async fn seal(handle: &Handle) -> Result<Subscriptions, TopicError> {
    handle.seal().await?;
    let all = handle.stats().await?.subscriptions.into_iter();
    let durable = all.filter(|(name, stats)| stats.is_durable && !is_internal_cursor(name));
    Ok(durable.map(|(name, stats)| (name, stats.subscription_properties)).collect())
}

/// Returns the subscription's progress on a sealed segment, optionally waiting for it to drain. Delivery from
/// the segment's children waits for this, usually for milliseconds.
async fn progress(
    node: &Node,
    handle: &Handle,
    subscription: &str,
    silence: Option<Duration>,
) -> Result<Progress, TopicError> {
    let began = node.clock.now();
    loop {
        if handle.is_drained(subscription).await? {
            return Ok(Progress::Drained);
        }
        let waited = node.clock.now().saturating_sub(began);
        if silence.is_none() || waited >= DRAIN_TIMEOUT {
            return Ok(Progress::Unread);
        }
        if handle.silent_for(subscription).await? >= silence {
            return Ok(Progress::Silent);
        }
        node.clock.sleep((waited / 10).clamp(DRAIN_POLL_MIN, DRAIN_POLL_MAX)).await;
    }
}

/// Executes an unsubscribe, seek or skip order. A missing subscription counts as success.
async fn change_subscription(handle: &Handle, order: &Order) -> Result<(), TopicError> {
    let changed = match order {
        Order::Unsubscribe { subscription, force } => handle.delete_subscription(subscription, *force).await,
        Order::Seek { subscription, unix_ms } => {
            handle.reset_cursor(subscription, SeekTarget::PublishTime(*unix_ms)).await
        }
        Order::SkipAll { subscription: Some(name) } => handle.skip_all(name).await,
        _ => {
            for name in handle.subscriptions().await? {
                handle.skip_all(&name).await?;
            }
            Ok(())
        }
    };
    changed.or_else(
        |error| if matches!(error, TopicError::SubscriptionNotFound(_)) { Ok(()) } else { Err(error) },
    )
}
