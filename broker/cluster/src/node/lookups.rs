//! Serves topic lookups, which return a topic's broker or the peer cluster that serves its namespace. The
//! number of concurrent lookups is limited.

use std::sync::atomic::{AtomicUsize, Ordering};

use magnetar_broker_metadata::namespace::{LOOKUPS, StoreError};
use magnetar_common::topic_name::TopicName;
use serde_json::Value;

use super::Node;
use crate::lookup::{Located, LookupOptions, Owner};

/// Default limit on concurrent lookups, which is the same as Pulsar's.
const LOOKUPS_MAX: usize = 50_000;

/// Number of lookups in progress.
#[derive(Default)]
pub(crate) struct Lookups(AtomicUsize);

/// A guard that counts one lookup as in progress until it is dropped.
pub struct Lookup<'a>(&'a Lookups);

impl Drop for Lookup<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Node {
    /// Reserves a slot for a lookup. Returns `None` if the limit on concurrent lookups is reached.
    pub async fn begin_lookup(&self) -> Result<Option<Lookup<'_>>, StoreError> {
        let max = self.store.broker_settings().await?.limit(LOOKUPS).unwrap_or(LOOKUPS_MAX);
        let before = self.lookups.0.fetch_add(1, Ordering::Relaxed);
        let lookup = Lookup(&self.lookups);
        Ok((before < max).then_some(lookup))
    }

    /// Looks up the broker that serves the topic, in this cluster or in a peer cluster.
    #[magnetar_common::boxed]
    pub async fn locate(&self, topic: &TopicName, options: LookupOptions<'_>) -> Result<Located, StoreError> {
        match self.in_peer(topic).await? {
            Some(broker) => Ok(Located::Ask { broker, authoritative: false }),
            None => self.ownership.locate(topic, options).await,
        }
    }

    /// Returns this cluster's peer clusters, to which lookups may be redirected.
    async fn peers(&self) -> Result<Vec<String>, StoreError> {
        let own = self.store.cluster(&self.config.cluster).await?.unwrap_or_default();
        let peers = own.others.get("peerClusterNames").and_then(Value::as_array);
        Ok(peers.into_iter().flatten().filter_map(|name| name.as_str().map(str::to_owned)).collect())
    }

    /// Returns the peer cluster that serves the topic's namespace, if the namespace's clusters exclude this
    /// one. The first listed cluster that is a peer is chosen.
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
