//! Represents brokers as Kafka nodes, each with a node id and an address per listener, and finds the owners
//! of partitions.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_metadata::config::{BrokerConfig, Membership};
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::metadata::{Expect, MetadataError, SharedMetadata};
use magnetar_common::topic_name::{TopicName, encode};
use serde::{Deserialize, Serialize};

use super::context::Context;

/// The metadata key prefix under which the node id of every past and present broker address is stored.
const NODE_IDS_PREFIX: &str = "/magnetar/kafka/nodes";
/// The metadata key of the counter that allocates node ids.
const NODE_ID_COUNTER: &str = "/counters/kafka-node";

/// The key of the Kafka node among the protocols in a broker's registration.
const PROTOCOL: &str = "magnetar-kafka";

/// Timeout for finding the owner of a bundle that is moving. After the timeout its partitions are reported
/// without a leader, and clients retry.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
const CONCURRENT_LOOKUPS_MAX: usize = 64;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Node {
    pub(super) id: i32,
    /// The advertised host and port of the plaintext listener (index 0) and of the TLS listener (index 1).
    addresses: [Option<(String, u16)>; 2],
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rack: Option<String>,
}

impl Node {
    /// Looks up or allocates this broker's node id. A broker that restarts with the same address gets the
    /// same id.
    pub(crate) async fn register(
        config: &BrokerConfig,
        metadata: &SharedMetadata,
        addresses: [Option<(String, u16)>; 2],
    ) -> Result<Node, StoreError> {
        let node = Node { id: 1, addresses, rack: config.rack.clone() };
        if config.membership == Membership::Alone {
            return Ok(node);
        }
        let key = format!(
            "{NODE_IDS_PREFIX}/{}",
            encode(&node.address(false).or(node.address(true)).unwrap_or_default())
        );
        loop {
            if let Some(found) = metadata.get(&key).await? {
                let corrupt =
                    |error: serde_json::Error| StoreError::Corrupt { key, reason: error.to_string() };
                return Ok(Node { id: serde_json::from_slice(&found.bytes).map_err(corrupt)?, ..node });
            }
            let id = metadata.next_sequence(NODE_ID_COUNTER).await? + 1;
            match metadata.put(&key, id.to_string().into(), Expect::Missing).await {
                Ok(_) | Err(MetadataError::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    pub(crate) fn address(&self, is_tls: bool) -> Option<String> {
        let (host, port) = self.addresses[usize::from(is_tls)].as_ref()?;
        Some(if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") })
    }

    /// Returns the key and the JSON value that publish this node in the broker's registration.
    pub(crate) fn announcement(&self) -> (String, String) {
        (PROTOCOL.into(), serde_json::json!(self).to_string())
    }
}

/// A broker's node id, with the host and port that one client can connect to.
#[derive(Clone, Debug)]
pub(super) struct Endpoint {
    pub(super) id: i32,
    pub(super) host: String,
    pub(super) port: i32,
    pub(super) rack: Option<String>,
}

/// Returns one endpoint for each node id. A broker that has restarted with another HTTP port is registered twice until
/// its old lease ends, and Kafka's Java client fails on a response that lists an id twice.
pub(super) fn distinct<'a>(
    endpoints: impl Iterator<Item = &'a Endpoint>,
) -> impl Iterator<Item = &'a Endpoint> {
    BTreeMap::from_iter(endpoints.map(|endpoint| (endpoint.id, endpoint))).into_values()
}

impl Context {
    /// Returns the listener that accepted this connection, in the format of Kafka's `advertised.listeners`.
    pub(super) fn listener(&self) -> String {
        let name = if self.link.is_encrypted { "SSL" } else { "PLAINTEXT" };
        format!("{name}://{}", self.handler.node.address(self.link.is_encrypted).unwrap_or_default())
    }

    /// Returns the brokers that have the same kind of listener (plaintext or TLS) as this connection, keyed
    /// by their HTTP URL.
    pub(super) fn nodes(&self) -> BTreeMap<String, Endpoint> {
        let registered =
            self.service.cluster.as_ref().map(|cluster| cluster.directory().now()).unwrap_or_default();
        let others = registered.values().filter_map(|record| {
            Some((
                record.web_service_url.clone(),
                serde_json::from_str(record.protocols.get(PROTOCOL)?).ok()?,
            ))
        });
        let endpoint = |(url, node): (String, Node)| {
            let (host, port) = node.addresses[usize::from(self.link.is_encrypted)].clone()?;
            Some((url, Endpoint { id: node.id, host, port: port.into(), rack: node.rack }))
        };
        others
            .chain([(self.service.advertised.http_url.clone(), self.handler.node.clone())])
            .filter_map(endpoint)
            .collect()
    }

    /// Returns, for each topic, the HTTP URL of the broker that serves it, or `None` if there is none.
    /// Unowned bundles are assigned an owner.
    pub(super) async fn owners(&self, topics: Vec<TopicName>) -> Vec<Option<Arc<str>>> {
        let service = &self.service;
        let own = Arc::<str>::from(&*self.service.advertised.http_url);
        let Some(cluster) = &service.cluster else { return vec![Some(own); topics.len()] };
        // Only one topic per bundle is looked up.
        let mut boundaries_by_namespace = HashMap::new();
        let mut requested = HashMap::new();
        let mut bundles = Vec::new();
        for topic in &topics {
            let namespace = topic.namespace();
            if !boundaries_by_namespace.contains_key(namespace) {
                let boundaries =
                    tokio::time::timeout(LOOKUP_TIMEOUT, cluster.boundaries().get(namespace)).await;
                boundaries_by_namespace.insert(namespace.clone(), boundaries.ok().and_then(Result::ok));
            }
            let bundle = boundaries_by_namespace[namespace]
                .as_ref()
                .map(|boundaries| (namespace.clone(), boundaries.bundles.of_hash(topic.bundle_hash())));
            requested.extend(
                bundle
                    .clone()
                    .filter(|_| !service.ownership.is_owned(topic))
                    .map(|bundle| (bundle, topic.clone())),
            );
            bundles.push(bundle);
        }
        let look_up = |(bundle, topic)| {
            let service = Arc::clone(service);
            async move {
                // The lookup runs in its own task, so that the timeout does not cancel the acquisition of a
                // bundle.
                let serving = tokio::spawn(async move { service.calls.serving(&topic).await });
                let owner =
                    tokio::time::timeout(LOOKUP_TIMEOUT, serving).await.ok().and_then(Result::ok).flatten();
                (bundle, owner.map(|owner| Arc::from(owner.http_url)))
            }
        };
        let found: HashMap<_, _> =
            stream::iter(requested).map(look_up).buffer_unordered(CONCURRENT_LOOKUPS_MAX).collect().await;
        let owner = |(topic, bundle): (&TopicName, Option<_>)| {
            if service.ownership.is_owned(topic) {
                Some(Arc::clone(&own))
            } else {
                found.get(&bundle?)?.clone()
            }
        };
        topics.iter().zip(bundles).map(owner).collect()
    }
}
