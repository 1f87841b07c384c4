//! Measures the metadata store, so that a broker refuses new topics before the store is full.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::jobs::{Job, JobError, JobKind};
use magnetar_broker_cluster::node::Node;

/// At 10 MB of writes per second, etcd fills about 2 % of the shipped quota in this time.
const INTERVAL: Duration = Duration::from_secs(10);

/// The job that repeats the measurement of a broker's start.
pub struct MeasureMetadataSpace;

impl Job for MeasureMetadataSpace {
    const KIND: JobKind = JobKind::new("metadata-space", "measure the metadata store", INTERVAL);

    fn interval(&mut self, _: &Node) -> Duration {
        INTERVAL
    }

    /// Never fails, because an unknown size has an alert of its own.
    async fn round(&mut self, node: &Arc<Node>) -> Result<(), JobError> {
        node.store.measure_space().await;
        Ok(())
    }
}
