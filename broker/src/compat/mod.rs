//! Keeps the items that release ec3e3f6 made public and that the broker does not use under these names.
//!
//! Only code written against that release uses this module, through re-exports at the released paths. No
//! other module of the crate may depend on it. Methods live in the `compat` module of the crate that defines
//! their type.

use std::sync::Arc;

use futures::future::BoxFuture;
use magnetar_broker_core::namespace::{NamespaceStore, PolicyCache, StoreError};
use magnetar_broker_core::protocol::Protocol;
use magnetar_broker_core::{balance, service};
use magnetar_broker_message::schemas::Rule;
use magnetar_broker_pulsar::PulsarProtocol;
use magnetar_broker_topic::ConnectionId;
use magnetar_broker_topic::policies::{PolicyError, PolicySource, TopicPolicies};
use magnetar_common::net::{ADMISSION_TIME, Link, Stream};
use magnetar_common::topic_name::TopicName;

#[deprecated(note = "use `broker::peers`")]
pub mod peer;
#[cfg(test)]
mod tests;

#[expect(deprecated, reason = "re-exports a deprecated item at its released path")]
pub use magnetar_broker_core::namespace::compat::follow;
#[expect(deprecated, reason = "re-exports deprecated items at their released paths")]
pub use magnetar_broker_topic::compat::{ENTRY_FILTERS, are_entry_filters};

#[deprecated(note = "use `namespace::Peers`")]
pub use magnetar_broker_core::namespace::Peers as Neighbours;

#[deprecated(note = "use `balance::BrokerRecord`")]
pub type BrokerRecord = balance::BrokerRecord;

#[deprecated(note = "use `balance::BundleStats`")]
pub type BundleStats = balance::BundleStats;

#[deprecated(note = "use `balance::Listener`")]
pub type Listener = balance::Listener;

#[deprecated(note = "use `broker::BrokerService`")]
pub type BrokerService = service::BrokerService;

#[deprecated(note = "use `broker::Connections`")]
pub type Connections = service::Connections;

#[deprecated(note = "use `namespace::PolicyCache`")]
pub type RecentPolicies = PolicyCache;

/// A policy source that reads the metadata store on every call.
#[deprecated(note = "use `namespace::PolicyCache`")]
pub struct StoredPolicies(pub NamespaceStore);

#[expect(deprecated, reason = "the type itself is deprecated")]
impl StoredPolicies {
    /// Returns the policies that decide whether the topic accepts a new schema.
    pub async fn schema_rule(&self, topic: &TopicName) -> Result<Rule, StoreError> {
        PolicyCache::new(self.0.clone()).schema_rule(topic).await
    }
}

#[expect(deprecated, reason = "the type itself is deprecated")]
impl PolicySource for StoredPolicies {
    fn of(&self, topic: &TopicName) -> BoxFuture<'static, Result<TopicPolicies, PolicyError>> {
        PolicySource::of(&PolicyCache::new(self.0.clone()), topic)
    }
}

/// Serves one plaintext Pulsar connection until it ends.
///
/// The connection id is ignored: the broker assigns its own id, so that ids cannot collide.
#[deprecated(note = "use `service::Broker`, which serves the connections to its ports")]
pub async fn serve(service: Arc<service::BrokerService>, stream: Stream, _connection: ConnectionId) {
    let link = Link::plain(&stream.peer);
    if !service.access.is_on() {
        link.admitted.give();
    }
    let login_deadline = service.clock.now() + ADMISSION_TIME;
    PulsarProtocol.listen(&service).serve(stream, link, login_deadline).await;
}
