//! The topics by which brokers test themselves: one for each broker, served by it whatever bundles it has.
//!
//! They lie in namespaces that are stored nowhere (as Pulsar's heartbeat namespaces do), so no policy holds for them, no list
//! shows them, and no bundle takes them along.

use magnetar_common::layout;
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName, check_part};

use super::bootstrap::SYSTEM_TENANT;
use super::error::StoreError;
use super::store::NamespaceStore;

/// Another name than that of Pulsar's heartbeats, which belong to its brokers.
const TOPIC: &str = "magnetar-healthcheck";

/// The topic of a broker by its id, `host:port`. `None`: the id cannot be part of a name.
pub fn heartbeat_of(broker: &str) -> Option<TopicName> {
    // Around an IPv6 address.
    let namespace = broker.replace(['[', ']'], "");
    check_part(&namespace, "broker").ok()?;
    let namespace = NamespaceName::new(SYSTEM_TENANT, &namespace).ok()?;
    TopicName::new(Domain::Persistent, namespace, TOPIC).ok()
}

/// Whether a topic is one of these.
pub fn is_heartbeat(topic: &TopicName) -> bool {
    topic.local() == TOPIC
        && topic.namespace().tenant() == SYSTEM_TENANT
        && topic.domain() == Domain::Persistent
        && topic.namespace().as_str() != "pulsar/system"
}

impl NamespaceStore {
    /// Those that are stored, also of brokers that are gone.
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
