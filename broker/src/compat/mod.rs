//! Keeps the items that release ec3e3f6 made public and that the broker does not use under these names.
//!
//! Only code written against that release uses this module, through re-exports at the released paths.

use std::sync::Arc;

use futures::future::BoxFuture;
use magnetar_broker_core::protocol::Protocol;
use magnetar_broker_core::{balance, service};
use magnetar_broker_message::schemas::Rule;
use magnetar_broker_pulsar::PulsarProtocol;
use magnetar_broker_topic::ConnectionId;
use magnetar_broker_topic::policies::{PolicyError, entry_filters};
use magnetar_common::net::{ADMISSION_TIME, Link, Stream};
use magnetar_common::topic_name::TopicName;

use crate::frozen::{self, NamespaceStore, PolicyCache, PolicySource, StoreError, TopicPolicies};

#[deprecated(note = "use `broker::peers`")]
pub mod peer;
#[cfg(test)]
mod tests;

#[expect(deprecated, reason = "re-exports a deprecated item at its released path")]
pub use crate::frozen::follow;

/// The property of a policy record that names its entry filters.
#[deprecated(note = "use `policies::POLICIES`")]
pub const ENTRY_FILTERS: &str = entry_filters::ENTRY_FILTERS;

/// Returns whether the value is a record of entry filters that names only built-in filters.
#[deprecated(note = "use `policies::POLICIES`")]
pub fn are_entry_filters(value: &serde_json::Value) -> bool {
    entry_filters::are_entry_filters(value)
}

#[deprecated(note = "use `namespace::Peers`")]
pub use magnetar_broker_core::ownership::Peers as Neighbours;

#[deprecated(note = "use `balance::BrokerRecord`")]
pub type BrokerRecord = balance::BrokerRecord;

#[deprecated(note = "use `balance::BundleStats`")]
pub type BundleStats = balance::BundleStats;

#[deprecated(note = "use `balance::Listener`")]
pub type Listener = balance::Listener;

#[deprecated(note = "use `broker::BrokerService`")]
pub type BrokerService = frozen::BrokerService;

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
pub async fn serve(service: Arc<frozen::BrokerService>, stream: Stream, _connection: ConnectionId) {
    let link = Link::plain(&stream.peer);
    if !service.access.is_on() {
        link.admitted.give();
    }
    let login_deadline = service.clock.now() + ADMISSION_TIME;
    PulsarProtocol.listen(service.inner()).serve(stream, link, login_deadline).await;
}
