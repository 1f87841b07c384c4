//! Repairs all under-replicated ledgers once, for a process that does not otherwise run re-replication.

use super::Settings;
use super::metrics::Metrics;
use super::queue::Queue;
use super::worker::Worker;
use crate::client::Client;
use magnetar_common::metadata::MetadataError;
use magnetar_proto_bookkeeper::BookieId;
use std::sync::Arc;
use std::time::Duration;

/// Interval between checks of whether any ledger is still marked as under-replicated.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Runs a replication worker as the bookie `me` until no ledger is marked as under-replicated. Returns false
/// if no ledger was marked to begin with. The call can be cancelled and repeated safely.
pub async fn copy_marked(client: &Client, me: BookieId, settings: &Settings) -> Result<bool, MetadataError> {
    let queue = Queue::new(client.metadata_store().clone());
    if queue.all().await?.is_empty() {
        return Ok(false);
    }
    let mut worker = Worker::new(client, queue.clone(), me, Arc::new(Metrics::default()), settings);
    let done = async {
        // A metadata error is treated as "not finished", so the check is retried.
        while !queue.all().await.is_ok_and(|marked| marked.is_empty()) {
            client.env().clock.sleep(CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        () = done => {}
        () = worker.run() => {}
    }
    worker.session.end().await;
    Ok(true)
}
