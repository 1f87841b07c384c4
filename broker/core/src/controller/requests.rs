//! What a topic's controller is asked for, by the REST, by consumers and by the owners of segments.

use std::sync::Arc;

use magnetar_common::topic_name::TopicName;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::control::Control;
use super::migration::migrate;
use super::orders::{Start, at_owner};
use crate::namespace::LoadError;
use crate::scalable::{Properties, Step};
use crate::service::BrokerService;
use crate::service::partitions::ChangeError;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    Change(Step),
    /// Makes the regular topic of its name scalable. `force`: although clients are connected that cannot follow.
    Migrate {
        force: bool,
    },
    /// `force`: although clients are connected.
    Delete {
        force: bool,
    },
    /// One that exists is fine.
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
    /// `None`: of every subscription.
    SkipAll {
        name: Option<String>,
    },
    /// One of its segments is hot.
    Review,
}

/// Has the controller of the scalable topic that a name is of do it.
#[magnetar_common::boxed]
pub async fn request(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    request: Request,
) -> Result<(), ChangeError> {
    let topic = topic.scalable();
    let here = || async { serve(service, &topic, request.clone()).await.map(|()| Value::Null) };
    at_owner(service, &topic, "requests", &request, here).await.map(drop)
}

/// For a topic that this broker controls.
#[magnetar_common::boxed]
pub async fn serve(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    request: Request,
) -> Result<(), ChangeError> {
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
        Request::Delete { force } => Control::take_as_it_is(service, topic).await?.delete(force).await,
        Request::Subscribe { name, start, properties } => {
            control().await?.subscribe(name, start, properties).await
        }
        Request::Unsubscribe { name, force } => control().await?.unsubscribe(name, force).await,
        Request::Seek { name, unix_ms } => control().await?.seek(name, unix_ms).await,
        Request::SkipAll { name } => control().await?.skip_all(name).await,
        Request::Review => {
            service.scalable.wanted.add(topic);
            Ok(())
        }
    }
}
