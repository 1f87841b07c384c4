//! Serves message browsing and the publishing of edited copies. Pulsar does not have these paths.
//!
//! A topic's owner returns one page at a time and keeps no state, so a search continues when the topic moves
//! to another broker. Any broker can merge the pages of all partitions into one stream.

mod copy;
pub(crate) mod entries;
mod merge;
pub(crate) mod message_id;
mod page;
pub(crate) mod publishing;
mod stream;

use std::sync::Arc;

use axum::RequestPartsExt;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
pub(crate) use copy::{missing, partition_of};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_message::schemas::Codec;
use magnetar_broker_metadata::access::{Caller, Denied, Permission, Scope, Subscriptions};
use magnetar_common::topic_name::TopicName;
use tokio::sync::OwnedSemaphorePermit;

use crate::Routes;
use crate::browse::{Query, QueryError, SchemaRef};
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::Tenant;
use crate::http::routes::Requirement::{Consume, Produce};
use crate::http::routes::{get, post};

const STREAM_PARAMETERS: &[&str] = &[
    "offset",
    "from",
    "since",
    "last",
    "subscription",
    "key",
    "grep",
    "where",
    "selector",
    "limit",
    "seconds",
    "follow",
    "cut",
    "hex",
];
/// A page has no `offset`, which the stream turns into `from`.
const SEARCH_PARAMETERS: &[&str] = STREAM_PARAMETERS.split_at(1).1;

pub(crate) fn routes() -> Routes {
    Routes::new().route(
        "/{tenant}/{namespace}/{topic}/messages",
        get(Consume, stream::messages).query(STREAM_PARAMETERS),
    )
}

/// Returns the route for a page of messages. Like [`owner_routes`], it must be served by the topic's owner.
pub(crate) fn pages() -> Routes {
    Routes::new().route(
        "/{tenant}/{namespace}/{topic}/messages/page",
        get(Consume, page::page).query(SEARCH_PARAMETERS),
    )
}

pub(crate) fn owner_routes() -> Routes {
    pages().route("/{tenant}/{namespace}/{topic}/messages/copy", post(Produce, copy::copy))
}

/// The context of a request that reads messages. It holds one of the tenant's permits for concurrent
/// searches.
pub(crate) struct Browser {
    pub(crate) service: Arc<BrokerService>,
    pub(crate) caller: Caller,
    _permit: OwnedSemaphorePermit,
}

impl FromRequestParts<Arc<BrokerService>> for Browser {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, service: &Arc<BrokerService>) -> AdminResult<Self> {
        let _permit = service.searches.admit(
            &parts.extract::<Tenant>().await?.0,
            parts.uri.path().rsplit('/').next().unwrap_or_default(),
        )?;
        let caller = parts
            .extensions
            .get()
            .cloned()
            .ok_or_else(|| AdminError::internal("the request has no authenticated caller attached"))?;
        Ok(Browser { service: Arc::clone(service), caller, _permit })
    }
}

struct SearchQuery {
    query: Query,
    /// The offset at which the search starts. It is no part of the released type [`Query`].
    offset: Option<u64>,
}

impl<S: Send + Sync> FromRequestParts<S> for SearchQuery {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> AdminResult<Self> {
        let pairs = axum::extract::Query::try_from_uri(&parts.uri);
        let mut pairs: Vec<(String, String)> =
            pairs.map_err(|error| AdminError::bad_request(error.body_text()))?.0;
        let mut offset = None;
        for (name, value) in pairs.extract_if(.., |(name, value)| name == "offset" && !value.is_empty()) {
            let parsed = value.trim().parse();
            offset = Some(parsed.map_err(|_| QueryError::NotANumber { name, value })?);
        }
        Ok(SearchQuery { query: Query::parse(pairs)?, offset })
    }
}

impl Browser {
    /// Checks that the caller may consume from the topic. This is repeated for each page, because a
    /// permission may be revoked during a search.
    async fn may_read(&self, topic: &TopicName, subscription: Option<String>) -> AdminResult<()> {
        let subscriptions = subscription.map_or(Subscriptions::None, Subscriptions::Named);
        Ok(self
            .service
            .access
            .check(&self.caller, &Permission::Consume(Scope::Topic(topic.clone()), subscriptions))
            .await?)
    }

    /// Returns the codec for a message's schema. Falls back to the schemaless codec if the schema was deleted
    /// or the caller may not read it.
    async fn codec(&self, topic: &TopicName, schema: Option<&SchemaRef>) -> AdminResult<Codec> {
        let (origin, version) = match schema {
            None => return Ok(Codec::default()),
            Some(SchemaRef::OfTopic { origin, version }) => (origin, version),
            Some(SchemaRef::Registered(id)) => {
                let codec =
                    magnetar_broker_registry::codec(&self.service, &self.caller, topic.namespace(), *id);
                return Ok(codec.await?.unwrap_or_default());
            }
        };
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
