//! Defines and handles the requests that the REST API, consumers and segment owners send to a scalable
//! topic's controller.

use std::sync::Arc;

use magnetar_broker_cluster::calls::{CallError, Endpoint, Route};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::namespace::LoadError;
use magnetar_broker_metadata::scalable::{Properties, Step};
use magnetar_common::topic_name::TopicName;
use serde::{Deserialize, Serialize};

use super::Scalable;
use super::control::Control;
use super::migration::migrate;
use super::orders::Start;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    Change(Step),
    /// Migrates the regular topic of the same name to a scalable topic. With `force`, proceeds even if
    /// connected clients do not support scalable topics.
    Migrate {
        force: bool,
    },
    /// Deletes the topic. With `force`, proceeds even if clients are connected.
    Delete {
        force: bool,
    },
    /// Creates a subscription on every segment. Succeeds if the subscription already exists.
    Subscribe {
        name: String,
        start: Start,
        properties: Properties,
    },
    Unsubscribe {
        name: String,
        force: bool,
    },
    Seek {
        name: String,
        unix_ms: u64,
    },
    /// Clears the backlog of one subscription, or of all subscriptions if `name` is `None`.
    SkipAll {
        name: Option<String>,
    },
    /// Requests a review of the topic, because one of its segments is hot or an operation has stalled.
    Review,
}

/// The request names the scalable topic.
pub const REQUEST: Endpoint<(String, Request), ()> = Endpoint::new(Route::ControllerRequest);

/// Sends a request to a scalable topic's controller. `topic` may name the topic or one of its segments.
#[magnetar_common::boxed]
pub async fn request(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    request: Request,
) -> Result<(), CallError> {
    let topic = topic.scalable();
    let call = REQUEST.call(&(topic.to_string(), request.clone()));
    service.calls.call_owner(&topic, &call, || serve(service, &topic, request.clone())).await.required()
}

/// Handles a request for a topic that this broker controls.
#[magnetar_common::boxed]
pub async fn serve(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    request: Request,
) -> Result<(), CallError> {
    if !service.ownership.is_owned(topic) {
        return Err(LoadError::NotServed(topic.clone()).into());
    }
    let control = || Control::take(service, topic);
    match request {
        Request::Change(step) => {
            let mut control = control().await?;
            let change = control.plan(&[step])?;
            control.change(change).await
        }
        Request::Migrate { force } => migrate(service, topic, force).await,
        Request::Delete { force } => {
            Control::take_without_resuming(service, topic).await?.delete(force).await
        }
        Request::Subscribe { name, start, properties } => {
            control().await?.subscribe(name, start, properties).await
        }
        Request::Unsubscribe { name, force } => control().await?.unsubscribe(name, force).await,
        Request::Seek { name, unix_ms } => control().await?.seek(name, unix_ms).await,
        Request::SkipAll { name } => control().await?.skip_all(name).await,
        Request::Review => {
            Scalable::of(service).review_requests.add(topic);
            Ok(())
        }
    }
}
