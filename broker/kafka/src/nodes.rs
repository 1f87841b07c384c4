//! Brokers as Kafka's clients know them: a number, and an address for each listener.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_core::config::{BrokerConfig, Membership};
use magnetar_broker_core::namespace::StoreError;
use magnetar_common::metadata::{Expect, MetadataError, SharedMetadata};
use magnetar_common::topic_name::{TopicName, encode};
use serde::{Deserialize, Serialize};

use super::context::Context;

/// The number of each address that a broker ever had, and the counter that gives the next one.
const NUMBERS: &str = "/magnetar/kafka/nodes";
const COUNTER: &str = "/counters/kafka-node";

/// Among the protocols of a broker's registration.
const PROTOCOL: &str = "magnetar-kafka";

/// For a bundle that changes hands. Then its partitions have no leader, and clients ask again.
const PATIENCE: Duration = Duration::from_secs(1);
const BUNDLES_AT_A_TIME: usize = 64;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Node {
    pub(super) id: i32,
    /// Host and port, without and with TLS.
    addresses: [Option<(String, u16)>; 2],
}

impl Node {
    /// A broker has the same number at each start with the same address.
    pub(crate) async fn register(
        config: &BrokerConfig,
        metadata: &SharedMetadata,
        addresses: [Option<(String, u16)>; 2],
    ) -> Result<Node, StoreError> {
        let node = Node { id: 1, addresses };
        if config.membership == Membership::Alone {
            return Ok(node);
        }
        let key =
            format!("{NUMBERS}/{}", encode(&node.address(false).or(node.address(true)).unwrap_or_default()));
        loop {
            if let Some(found) = metadata.get(&key).await? {
                let corrupt =
                    |error: serde_json::Error| StoreError::Corrupt { key, reason: error.to_string() };
                return Ok(Node { id: serde_json::from_slice(&found.bytes).map_err(corrupt)?, ..node });
            }
            let id = metadata.next_sequence(COUNTER).await? + 1;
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

    /// For the broker's registration.
    pub(crate) fn announcement(&self) -> (String, String) {
        (PROTOCOL.into(), serde_json::json!(self).to_string())
    }
}

/// A broker as one client can dial it.
#[derive(Clone, Debug)]
pub(super) struct Dialled {
    pub(super) id: i32,
    pub(super) host: String,
    pub(super) port: i32,
}

impl Context {
    /// The one that this connection came by, as Kafka's settings spell it.
    pub(super) fn listener(&self) -> String {
        let name = if self.link.is_encrypted { "SSL" } else { "PLAINTEXT" };
        format!("{name}://{}", self.front.node.address(self.link.is_encrypted).unwrap_or_default())
    }

    /// The brokers that have a listener like this connection's, by their HTTP address.
    pub(super) fn nodes(&self) -> BTreeMap<String, Dialled> {
        let registered =
            self.service.cluster.as_ref().map(|cluster| cluster.directory().now()).unwrap_or_default();
        let others = registered.values().filter_map(|record| {
            Some((
                record.web_service_url.clone(),
                serde_json::from_str(record.protocols.get(PROTOCOL)?).ok()?,
            ))
        });
        let dialled = |(url, node): (String, Node)| {
            let (host, port) = node.addresses[usize::from(self.link.is_encrypted)].clone()?;
            Some((url, Dialled { id: node.id, host, port: port.into() }))
        };
        others
            .chain([(self.service.advertised.http_url.clone(), self.front.node.clone())])
            .filter_map(dialled)
            .collect()
    }

    /// For each topic the HTTP address of the broker that serves it now, if one does. Bundles without an owner get one.
    pub(super) async fn owners(&self, topics: Vec<TopicName>) -> Vec<Option<Arc<str>>> {
        let (service, own) = (&self.service, Arc::<str>::from(&*self.service.advertised.http_url));
        let Some(cluster) = &service.cluster else { return vec![Some(own); topics.len()] };
        // One topic of each bundle is looked up.
        let (mut cuts, mut asked, mut bundles) = (HashMap::new(), HashMap::new(), Vec::new());
        for topic in &topics {
            let namespace = topic.namespace();
            if !cuts.contains_key(namespace) {
                let cut = tokio::time::timeout(PATIENCE, cluster.boundaries().get(namespace)).await;
                cuts.insert(namespace.clone(), cut.ok().and_then(Result::ok));
            }
            let bundle = cuts[namespace]
                .as_ref()
                .map(|cut| (namespace.clone(), cut.bundles.of_hash(topic.bundle_hash())));
            asked.extend(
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
                // A claim that has begun goes on.
                let serving = tokio::spawn(async move { service.serving(&topic).await });
                let owner = tokio::time::timeout(PATIENCE, serving).await.ok().and_then(Result::ok).flatten();
                (bundle, owner.map(|owner| Arc::from(owner.http_url)))
            }
        };
        let found: HashMap<_, _> =
            stream::iter(asked).map(look_up).buffer_unordered(BUNDLES_AT_A_TIME).collect().await;
        let owner = |(topic, bundle): (&TopicName, Option<_>)| match service.ownership.is_owned(topic) {
            true => Some(Arc::clone(&own)),
            false => found.get(&bundle?)?.clone(),
        };
        topics.iter().zip(bundles).map(owner).collect()
    }
}
