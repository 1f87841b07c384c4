//! Copies all marked ledgers once, for a process that otherwise takes no part in re-replication.

use super::Settings;
use super::metrics::Metrics;
use super::queue::Queue;
use super::worker::Worker;
use crate::client::Client;
use magnetar_common::metadata::MetadataError;
use magnetar_proto_bookkeeper::BookieId;
use std::sync::Arc;
use std::time::Duration;

/// Between two looks whether a mark is left.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);

/// Repairs marked ledgers, as the bookie `me`, until no mark is left. False: there was none. May be cancelled
/// and repeated.
pub async fn copy_marked(client: &Client, me: BookieId, settings: &Settings) -> Result<bool, MetadataError> {
    let queue = Queue::new(client.metadata_store().clone());
    if queue.all().await?.is_empty() {
        return Ok(false);
    }
    let mut worker = Worker::new(client, queue.clone(), me, Arc::new(Metrics::default()), settings);
    let done = async {
        // What cannot be read now may be read later.
        while !queue.all().await.is_ok_and(|marked| marked.is_empty()) {
            client.env().clock.sleep(LOOK_INTERVAL).await;
        }
    };
    tokio::select! {
        () = done => {}
        () = worker.run() => {}
    }
    worker.session.end().await;
    Ok(true)
}
