//! Browsing a topic's messages, and publishing changed copies. Pulsar does not have these paths.
//!
//! The owner of a topic answers one page at a time and remembers nothing, so a search goes on when the topic moves. Any broker
//! merges the pages of all partitions into a stream.

mod copy;
mod merge;
mod page;
mod stream;

use std::sync::Arc;

use axum::RequestPartsExt;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use magnetar_broker_core::access::{Caller, Denied, Permission, Scope, Subscriptions};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_message::schemas::Codec;
use magnetar_common::topic_name::TopicName;
use tokio::sync::OwnedSemaphorePermit;

pub(super) use copy::{missing, partition_of};

use super::Routes;
use super::error::{AdminError, AdminResult};
use super::extract::Tenant;
use super::routes::Need::{Consume, Produce};
use super::routes::{get, post};
use crate::browse::{Query, SchemaRef};

pub(super) fn routes() -> Routes {
    Routes::new().route("/{tenant}/{namespace}/{topic}/messages", get(Consume, stream::messages))
}

/// For the topic's owner, as [`of_owner`].
pub(super) fn pages() -> Routes {
    Routes::new().route("/{tenant}/{namespace}/{topic}/messages/page", get(Consume, page::page))
}

pub(super) fn of_owner() -> Routes {
    pages().route("/{tenant}/{namespace}/{topic}/messages/copy", post(Produce, copy::copy))
}

/// A caller who looks at messages, with one of its tenant's places for that.
pub(super) struct Browser {
    pub(super) service: Arc<BrokerService>,
    pub(super) caller: Caller,
    _place: OwnedSemaphorePermit,
}

impl FromRequestParts<Arc<BrokerService>> for Browser {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, service: &Arc<BrokerService>) -> AdminResult<Self> {
        let _place = service.searches.admit(
            &parts.extract::<Tenant>().await?.0,
            parts.uri.path().rsplit('/').next().unwrap_or_default(),
        )?;
        let caller =
            parts.extensions.get().cloned().ok_or_else(|| AdminError::internal("a call without a caller"))?;
        Ok(Browser { service: Arc::clone(service), caller, _place })
    }
}

struct Wanted(Query);

impl<S: Send + Sync> FromRequestParts<S> for Wanted {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> AdminResult<Self> {
        let pairs = axum::extract::Query::try_from_uri(&parts.uri).map_err(|error| error.body_text());
        pairs.and_then(|pairs| Query::parse(pairs.0)).map(Wanted).map_err(AdminError::bad_request)
    }
}

impl Browser {
    /// Asked for each page: a grant may be taken back during a search.
    async fn may_read(&self, topic: &TopicName, subscription: Option<String>) -> AdminResult<()> {
        let subscriptions = subscription.map_or(Subscriptions::None, Subscriptions::Named);
        Ok(self
            .service
            .access
            .check(&self.caller, &Permission::Consume(Scope::Topic(topic.clone()), subscriptions))
            .await?)
    }

    /// A schema that is gone, or that the caller may not see, counts as none.
    async fn codec(&self, topic: &TopicName, schema: Option<&SchemaRef>) -> AdminResult<Codec> {
        let Some(SchemaRef { origin, version }) = schema else { return Ok(Codec::default()) };
        let Ok(topic) = origin.as_deref().map_or(Ok(topic.clone()), str::parse) else {
            return Ok(Codec::default());
        };
        match self.service.access.check(&self.caller, &Permission::Lookup(Scope::Topic(topic.clone()))).await
        {
            Err(Denied::Forbidden { .. }) => return Ok(Codec::default()),
            checked => checked?,
        }
        let record = self.service.schemas.version(&topic, *version).await?;
        self.compute(move || record.map(|record| Codec::new(&record.schema)).unwrap_or_default()).await
    }

    async fn compute<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> AdminResult<T> {
        let done = self.service.searches.decoding.compute(work).await;
        done.ok_or_else(|| AdminError::internal("messages could not be decoded; see the broker's log"))
    }
}
