//! Names the heartbeat topics that brokers use for health checks. Each broker serves its own heartbeat topic,
//! regardless of the bundles that it owns.
//!
//! As in Pulsar, the namespaces of these topics have no metadata record. No policy applies to the topics,
//! they appear in no topic list, and they do not move with a bundle.

use magnetar_common::layout;
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName, check_part};

use super::SYSTEM_TENANT;
use super::error::StoreError;
use super::store::NamespaceStore;

/// The local name of heartbeat topics. It differs from Pulsar's, because those topics belong to Pulsar's
/// brokers.
const TOPIC: &str = "magnetar-healthcheck";

/// Returns the heartbeat topic of the broker with this id (`host:port`), or `None` if the id is not valid in
/// a namespace name.
pub fn heartbeat_of(broker: &str) -> Option<TopicName> {
    // The brackets around an IPv6 address are not valid in a name.
    let namespace = broker.replace(['[', ']'], "");
    check_part(&namespace, "broker").ok()?;
    let namespace = NamespaceName::new(SYSTEM_TENANT, &namespace).ok()?;
    TopicName::new(Domain::Persistent, namespace, TOPIC).ok()
}

/// Returns whether the topic is a broker's heartbeat topic.
pub fn is_heartbeat(topic: &TopicName) -> bool {
    topic.local() == TOPIC
        && topic.namespace().tenant() == SYSTEM_TENANT
        && topic.domain() == Domain::Persistent
        && topic.namespace().as_str() != "pulsar/system"
}

impl NamespaceStore {
    /// Returns all stored heartbeat topics, including those of brokers that have left the cluster.
    pub async fn heartbeats(&self) -> Result<Vec<TopicName>, StoreError> {
        let namespaces = self.records.names(&format!("{}/{SYSTEM_TENANT}", layout::MANAGED_LEDGERS)).await?;
        let mut found = Vec::new();
        for topic in namespaces.iter().filter_map(|namespace| heartbeat_of(namespace)) {
            if is_heartbeat(&topic) && self.topic_exists(&topic).await? {
                found.push(topic);
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broker_of_any_address_has_a_topic_of_its_own() {
        for id in ["broker-0.brokers:8080", "10.0.0.1:8080", "[::1]:8080"] {
            let topic = heartbeat_of(id).expect("a topic");
            assert!(is_heartbeat(&topic), "{topic}");
        }
        assert_ne!(heartbeat_of("[::1]:8080"), heartbeat_of("[::1]:8081"));
        assert!(!is_heartbeat(&"persistent://public/default/magnetar-healthcheck".parse().expect("a name")));
    }
}
