//! Sends a piece of work to the broker that owns a topic, and does it there. The sender has checked its caller's permissions.

use std::collections::BTreeMap;
use std::sync::Arc;

use magnetar_broker_cluster::calls::{Endpoint, Route};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::inspection::Inspection;
use magnetar_broker_topic::StartPosition;
use magnetar_common::topic_name::TopicName;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::measuring::{self, Start, Target};
use crate::browse::Id;
use crate::http::error::{AdminError, AdminResult};
use crate::http::targets;
use crate::readers::kafka_groups;
use crate::topics::partitioners;

/// The reply depends on the work.
pub(crate) const WORK: Endpoint<Request, Value> = Endpoint::new(Route::Readers);

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Work {
    /// Returns a [`measuring::Survey`] of the subscription `only`, or of all, and of the messages at these offsets.
    Survey {
        only: Option<String>,
        offsets: Vec<u64>,
    },
    /// Returns the [`measuring::Place`] of a target, for a reader that keeps an offset or for one that does not.
    Locate {
        target: Target,
        needs_offset: bool,
        /// The subscription whose skipped messages are counted.
        #[serde(default)]
        subscription: Option<String>,
    },
    /// Returns the [`measuring::Stored`] messages from a place on.
    Count {
        from: Start,
    },
    /// Returns the number of messages that each of these subscriptions has not acknowledged before a place.
    CountBacklogs {
        subscriptions: Vec<String>,
        before: Start,
    },
    /// Returns the number of messages with these ids that a subscription has not acknowledged.
    CountUnread {
        subscription: String,
        ids: Vec<Id>,
    },
    /// Returns the [`measuring::Connected`] clients.
    CountClients,
    /// Returns the id of the first message from an offset on.
    Find {
        offset: u64,
    },
    Move {
        subscription: String,
        target: Target,
    },
    Delete {
        subscription: String,
        force: bool,
    },
    Pause {
        subscription: String,
        is_paused: bool,
    },
    /// Creates a retry topic and its subscription, unless they exist.
    PrepareRetries {
        subscription: String,
    },
    /// Returns the keys of some of the newest messages.
    Keys,
    /// Returns the members of a Kafka group. This variant and the next go to the group's coordinator.
    Members {
        group: String,
        topic: String,
    },
    ChangeOffsets {
        group: String,
        topic: String,
        offsets: Option<BTreeMap<i32, u64>>,
    },
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Request {
    topic: String,
    work: Work,
}

pub(crate) async fn at_owner<T: DeserializeOwned>(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    work: Work,
) -> AdminResult<T> {
    let call = WORK.call(&Request { topic: topic.to_string(), work: work.clone() });
    let reply =
        service.calls.call_owner(topic, &call, || perform(service, topic, work.clone())).await.required()?;
    serde_json::from_value(reply).map_err(AdminError::internal)
}

/// Does some work at the coordinator of the Kafka group with this full name.
pub(super) async fn at_coordinator<T: DeserializeOwned>(
    service: &Arc<BrokerService>,
    group: &str,
    work: Work,
) -> AdminResult<T> {
    let groups = service.groups.of(kafka_groups::PROTOCOL).ok_or_else(kafka_is_off)?;
    let topic = groups.state_topic_of(group).await?;
    at_owner(service, &topic, work).await
}

pub(crate) async fn serve(service: Arc<BrokerService>, request: Request) -> AdminResult<Value> {
    Box::pin(perform(&service, &request.topic.parse()?, request.work)).await
}

async fn perform(service: &Arc<BrokerService>, owned: &TopicName, work: Work) -> AdminResult<Value> {
    let load = || targets::load(service, owned);
    Ok(match work {
        Work::Survey { only, offsets } => {
            json!(measuring::survey(&load().await?, only.as_deref(), offsets).await?)
        }
        Work::Locate { target, needs_offset, subscription } => {
            json!(target.locate(&load().await?, needs_offset, subscription.as_deref()).await?)
        }
        Work::Count { from } => json!(measuring::stored(&load().await?, from).await?),
        Work::CountBacklogs { subscriptions, before } => {
            json!(measuring::backlogs_before(&load().await?, subscriptions, before).await?)
        }
        Work::CountUnread { subscription, ids } => {
            json!(measuring::unread_among(&load().await?, &subscription, ids).await?)
        }
        Work::CountClients => json!(measuring::connected(&load().await?).await?),
        Work::Find { offset } => json!(measuring::find(&load().await?, offset).await?),
        Work::Move { subscription, target } => {
            target.apply(&load().await?, &subscription).await?;
            Value::Null
        }
        Work::Delete { subscription, force } => {
            load().await?.delete_subscription(&subscription, force).await?;
            Value::Null
        }
        Work::Pause { subscription, is_paused } => {
            load().await?.set_paused(&subscription, is_paused).await?;
            Value::Null
        }
        Work::PrepareRetries { subscription } => {
            prepare_retries(service, owned, &subscription).await?;
            Value::Null
        }
        Work::Keys => json!(partitioners::newest_keys(&load().await?).await?),
        Work::Members { group, topic } => {
            json!(kafka(service)?.members(service, &group, &topic.parse()?).await?)
        }
        Work::ChangeOffsets { group, topic, offsets } => {
            kafka(service)?.change_offsets(service, &group, &topic.parse()?, offsets).await?;
            Value::Null
        }
    })
}

async fn prepare_retries(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    subscription: &str,
) -> AdminResult<()> {
    for (_, inspection) in service.inspections() {
        if !service.store.topic_exists(topic).await? {
            inspection.create_retry_topic(service, topic).await?;
        }
    }
    let handle = targets::load(service, topic).await?;
    if !handle.subscriptions().await?.iter().any(|name| name == subscription) {
        handle.create_subscription(subscription, StartPosition::Earliest, BTreeMap::new()).await?;
    }
    Ok(())
}

fn kafka(service: &BrokerService) -> AdminResult<&dyn Inspection> {
    let found = service.inspections().into_iter().find(|(name, _)| *name == kafka_groups::PROTOCOL);
    found.map(|(_, inspection)| inspection).ok_or_else(kafka_is_off)
}

fn kafka_is_off() -> AdminError {
    AdminError::precondition("Kafka's groups need --kafka-port on every broker")
}
