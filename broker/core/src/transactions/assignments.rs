//! Finds the brokers of all coordinators, for clients that watch them instead of looking each one up.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_metadata::namespace::StoreError;
use tokio::sync::Mutex;

use super::{STATE_TOPIC, Transactions};

/// Maximum age of a result. All watchers of a broker share it, so their number adds no lookups.
const AGE_MAX: Duration = Duration::from_millis(400);

/// Timeout for finding one coordinator's broker, so that one bundle that is moving does not hide the others.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The latest result and its time. The lock lets only one caller at a time refresh it.
pub(super) type Cache = Mutex<Option<(Duration, Arc<[Option<Owner>]>)>>;

/// Returns the broker of each coordinator, or `None` for a coordinator that has none at the moment.
#[magnetar_common::boxed]
pub async fn assignments(transactions: &Transactions) -> Result<Arc<[Option<Owner>]>, StoreError> {
    let mut cache = transactions.assignments.lock().await;
    match &*cache {
        Some((at, owners)) if transactions.node.clock.now() < *at + AGE_MAX => return Ok(Arc::clone(owners)),
        Some((_, owners)) if owners.iter().any(Option::is_some) => {}
        _ => STATE_TOPIC.create(&transactions.node).await?,
    }
    let owner = |shard| async move {
        tokio::time::timeout(LOOKUP_TIMEOUT, transactions.node.calls.serving(&STATE_TOPIC.shard_topic(shard)))
            .await
            .ok()?
    };
    let owners: Arc<[_]> = join_all((0..transactions.count()).map(owner)).await.into();
    *cache = Some((transactions.node.clock.now(), Arc::clone(&owners)));
    Ok(owners)
}
