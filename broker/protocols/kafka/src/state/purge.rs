//! Sends a purge to every coordinator of the cluster, and keeps clients from storing groups in a deleted namespace.

use std::collections::HashMap;
use std::time::Duration;

use futures::TryFutureExt;
use futures::future::try_join_all;
use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_cluster::groups::PURGE_GROUPS;
use magnetar_broker_core::state_topic::SHARDS_MAX;
use magnetar_broker_metadata::namespace::{LoadError, StoreError};
use magnetar_common::topic_name::{InvalidName, NamespaceName};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::Kafka;
use super::coordination::{groups_topic, shard_topic};
use crate::groups::{Purge, STATE_TOPIC};

/// Maximum number of attempts to purge at a coordinator that is moving or loading.
const ATTEMPTS_MAX: usize = 4;
/// Delay between two attempts to purge at a coordinator.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Timeout for reading from the metadata store. After the timeout, the last known state of a namespace is
/// used.
const METADATA_TIMEOUT: Duration = Duration::from_secs(3);

const NAMESPACES_MAX: usize = 1 << 16;

/// The body of `POST /admin/v2/kafka/purge`. It names the shard, so that a broker that has lost the shard reports an error.
#[derive(Serialize, Deserialize)]
struct PurgeRequest {
    shard: u32,
    deleted: Deleted,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Deleted {
    Namespace(String),
    Topic(String),
}

impl PurgeRequest {
    fn new(shard: u32, purge: &Purge) -> Self {
        let deleted = match purge {
            Purge::Namespace(namespace) => Deleted::Namespace(namespace.to_string()),
            Purge::Topic(topic) => Deleted::Topic(topic.to_string()),
        };
        PurgeRequest { shard, deleted }
    }

    fn purge(&self) -> Result<Purge, InvalidName> {
        match &self.deleted {
            Deleted::Namespace(namespace) => namespace.parse().map(Purge::Namespace),
            Deleted::Topic(topic) => topic.parse().map(Purge::Topic),
        }
    }
}

/// Namespaces that existed and were not marked as deleted when they were last read.
#[derive(Default)]
pub(super) struct LiveNamespaces(Mutex<HashMap<NamespaceName, NamespaceRead>>);

#[derive(Clone, Copy)]
struct NamespaceRead {
    policy_changes: u64,
    started_at: Duration,
}

impl LiveNamespaces {
    fn lock(&self) -> MutexGuard<'_, HashMap<NamespaceName, NamespaceRead>> {
        self.0.lock()
    }
}

impl Kafka {
    /// Returns whether the namespace exists and is not being deleted, from a read that started after `not_before`.
    pub(crate) async fn is_namespace_live(
        &self,
        namespace: &NamespaceName,
        not_before: Duration,
    ) -> Result<bool, StoreError> {
        let reading = NamespaceRead {
            policy_changes: self.service.policies.changes().count(),
            started_at: self.service.clock.now(),
        };
        let known = self.state.live_namespaces.lock().get(namespace).copied();
        if known.is_some_and(|known| {
            known.policy_changes == reading.policy_changes && known.started_at > not_before
        }) {
            return Ok(true);
        }
        let read = tokio::select! {
            read = self.service.store.namespace(namespace) => read,
            () = self.service.clock.sleep(METADATA_TIMEOUT) => Err(StoreError::Metadata("the request timed out".into())),
        };
        let mut live = self.state.live_namespaces.lock();
        match read {
            Ok(Some(policies)) if !policies.deleted => {
                if live.len() >= NAMESPACES_MAX {
                    live.clear();
                }
                live.insert(namespace.clone(), reading);
                Ok(true)
            }
            Ok(_) => {
                live.remove(namespace);
                Ok(false)
            }
            // Groups keep working while the metadata store is unavailable. A purge of the namespace has removed its entry.
            Err(_) if live.contains_key(namespace) => Ok(true),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn purge_everywhere(&self, purge: &Purge) -> Result<(), StoreError> {
        if self.service.store.partitions(&groups_topic()).await?.is_none() {
            return Ok(());
        }
        let with_retries = |shard| async move {
            for _ in 1..ATTEMPTS_MAX {
                match self.purge_at_owner(shard, purge).await {
                    Err(StoreError::Unplaced(_)) => self.service.clock.sleep(RETRY_DELAY).await,
                    outcome => return outcome,
                }
            }
            self.purge_at_owner(shard, purge).await
        };
        let count = STATE_TOPIC.read_count(&self.service).await?;
        try_join_all((0..count).map(with_retries)).await.map(drop)
    }

    async fn purge_at_owner(&self, shard: u32, purge: &Purge) -> Result<(), StoreError> {
        let topic = shard_topic(shard);
        // A shard that was never used has no groups, and its first coordinator validates requests against fresh metadata.
        if !self.service.store.topic_exists(&topic).await? {
            return Ok(());
        }
        let call = PURGE_GROUPS.call(&json!(PurgeRequest::new(shard, purge))).once();
        let here = || self.purge_here(shard, purge.clone()).map_err(CallError::from);
        match self.service.calls.call_owner(&topic, &call, here).await.required() {
            Ok(()) => Ok(()),
            Err(CallError::Here(LoadError::Store(error @ StoreError::Unplaced(_)))) => Err(error),
            // During a rolling upgrade, deletions and the creation of namespaces must keep working.
            Err(error) if error.may_lack_route() => {
                tracing::warn!(
                    shard,
                    ?purge,
                    "the other broker runs a release that cannot delete Kafka groups and offsets; those that \
                     it coordinates remain until they expire"
                );
                Ok(())
            }
            Err(error) => Err(unavailable(shard, error)),
        }
    }

    /// Runs a purge that another broker has requested.
    pub(crate) async fn serve_purge(&self, request: serde_json::Value) -> Result<(), StoreError> {
        let request =
            PurgeRequest::deserialize(request).map_err(|error| StoreError::Invalid(error.to_string()))?;
        if request.shard >= SHARDS_MAX {
            return Err(StoreError::Invalid(format!("the shard must be below {SHARDS_MAX}")));
        }
        let purge = request.purge().map_err(|error| StoreError::Invalid(error.to_string()))?;
        self.purge_here(request.shard, purge).await
    }

    async fn purge_here(&self, shard: u32, purge: Purge) -> Result<(), StoreError> {
        if let Purge::Namespace(namespace) = &purge {
            self.state.live_namespaces.lock().remove(namespace);
        }
        let purged = async { self.coordinator(shard).await?.purge(purge).await };
        purged.await.map_err(|code| unavailable(shard, code))
    }
}

fn unavailable(shard: u32, reason: impl std::fmt::Display) -> StoreError {
    let topic = shard_topic(shard);
    StoreError::Unplaced(format!(
        "could not delete the Kafka groups and offsets that are stored in {topic}: {reason}; if this persists, that topic \
         may have lost entries, which `magnetar admin bookies accept-loss` shows"
    ))
}
