//! Reads the cluster's re-replication status from the metadata store for operators, and lets them
//! pause it.

use super::drain;
use super::queue::Queue;
use magnetar_common::metadata::{Expect, MetadataError, SharedMetadata};
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::underreplication::{Mark, disable_path, leader_path};
use std::collections::BTreeSet;
use std::time::Duration;

/// A snapshot of the cluster's re-replication status. Its fields are not read atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The id of the elected auditor, if there is one.
    pub auditor: Option<String>,
    /// Whether an operator has disabled re-replication for the cluster.
    pub disabled: bool,
    /// The cluster-wide time for which a bookie may be unavailable before it counts as lost, if one is set.
    pub delay: Option<Duration>,
    /// The bookies that are being drained.
    pub draining: BTreeSet<BookieId>,
    /// The under-replicated ledgers, each with its mark.
    pub marked: Vec<(LedgerId, Mark)>,
}

/// Reads the cluster's re-replication status from the metadata store.
pub async fn status(store: &SharedMetadata) -> Result<Status, MetadataError> {
    let queue = Queue::new(store.clone());
    let auditor = store.get(&leader_path()).await?;
    let auditor = auditor.map(|value| String::from_utf8_lossy(&value.bytes).trim_matches('"').to_owned());
    let marked = queue.marks().await?.into_iter().map(|(ledger, (mark, _))| (ledger, mark)).collect();
    Ok(Status {
        auditor,
        disabled: queue.is_disabled().await?,
        delay: queue.delay().await?,
        draining: drain::draining(store).await?,
        marked,
    })
}

/// Pauses or resumes re-replication in the whole cluster. A repair that has begun is finished. Idempotent.
pub async fn set_paused(store: &SharedMetadata, is_paused: bool) -> Result<(), MetadataError> {
    if is_paused {
        return store.put(&disable_path(), bytes::Bytes::new(), Expect::Any).await.map(drop);
    }
    match store.delete(&disable_path(), Expect::Any).await {
        Err(MetadataError::NotFound { .. }) => Ok(()),
        other => other,
    }
}
