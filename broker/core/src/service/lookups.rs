//! Lookups: the broker of a topic, or a peer cluster that serves its namespace. A limited number is answered at a time.

use std::sync::atomic::{AtomicUsize, Ordering};

use axum::http::Method;
use magnetar_common::topic_name::{TopicName, encode};
use serde_json::Value;

use super::BrokerService;
use crate::namespace::{Asked, LOOKUPS, Located, Owner, StoreError};

/// As in Pulsar.
const LOOKUPS_MAX: usize = 50_000;

/// Those that are being answered.
#[derive(Default)]
pub(crate) struct Lookups(AtomicUsize);

/// One that is being answered, until it is dropped.
pub struct Lookup<'a>(&'a Lookups);

impl Drop for Lookup<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl BrokerService {
    /// `None`: there are too many already.
    pub async fn begin_lookup(&self) -> Result<Option<Lookup<'_>>, StoreError> {
        let max = self.store.broker_settings().await?.limit(LOOKUPS).unwrap_or(LOOKUPS_MAX);
        let before = self.lookups.0.fetch_add(1, Ordering::Relaxed);
        let lookup = Lookup(&self.lookups);
        Ok((before < max).then_some(lookup))
    }

    /// Who serves the topic, in this cluster or in a peer of it.
    pub async fn locate(&self, topic: &TopicName, asked: Asked<'_>) -> Result<Located, StoreError> {
        match self.in_peer(topic).await? {
            Some(broker) => Ok(Located::Ask { broker, authoritative: false }),
            None => self.ownership.locate(topic, asked).await,
        }
    }

    /// The clusters that may serve namespaces instead of this one.
    async fn peers(&self) -> Result<Vec<String>, StoreError> {
        let own = self.store.cluster(&self.config.cluster).await?.unwrap_or_default();
        let peers = own.others.get("peerClusterNames").and_then(Value::as_array);
        Ok(peers.into_iter().flatten().filter_map(|name| name.as_str().map(str::to_owned)).collect())
    }

    /// The broker that serves a topic, once one does; `None` if none can now.
    pub async fn serving(&self, topic: &TopicName) -> Option<Owner> {
        let (broker, authoritative) = match self.ownership.locate(topic, Asked::default()).await.ok()? {
            Located::Serves(broker) => return Some(broker),
            Located::Ask { broker, authoritative } => (broker, authoritative),
        };
        // The broker that is to have the bundle claims it when it is asked, as by a client.
        let (namespace, local) = (topic.namespace(), encode(topic.local()));
        let scheme = topic.scheme();
        let path = format!("/lookup/v2/topic/{scheme}/{namespace}/{local}?authoritative={authoritative}");
        let answer = self.call_broker(&broker, Method::GET, &path, "").await.ok()?;
        let found: Value = serde_json::from_slice(&answer.body).ok()?;
        let url = |name: &str| found[name].as_str().filter(|url| !url.is_empty()).map(str::to_owned);
        Some(Owner {
            broker_url: url("brokerUrl")?,
            http_url: url("httpUrl")?,
            broker_url_tls: url("brokerUrlTls"),
            http_url_tls: url("httpUrlTls"),
        })
    }

    /// A namespace that names other clusters and not this one is served by the first of them that is a peer.
    async fn in_peer(&self, topic: &TopicName) -> Result<Option<Owner>, StoreError> {
        let clusters = self.policies.clusters(topic.namespace()).await?;
        if clusters.is_empty() || clusters.contains(&self.config.cluster) {
            return Ok(None);
        }
        let peers = self.peers().await?;
        let Some(peer) = clusters.iter().find(|name| peers.contains(name)) else { return Ok(None) };
        let record = self.store.cluster(peer).await?;
        Ok(record.and_then(|cluster| {
            Some(Owner {
                broker_url: cluster.broker_service_url?,
                http_url: cluster.service_url?,
                broker_url_tls: cluster.broker_service_url_tls,
                http_url_tls: cluster.service_url_tls,
            })
        }))
    }
}
