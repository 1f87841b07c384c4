//! Finishes deletions whose broker failed or crashed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_cluster::jobs::{Job, Scope};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_log::failure_log::FailureLog;
use magnetar_broker_metadata::namespace::{LoadError, StoreError, Target};
use magnetar_common::metadata::Version;

use super::Deletions;

/// Interval between reads of the deletion marks. A deletion is resumed when two consecutive reads find its
/// mark.
pub(super) const INTERVAL: Duration = Duration::from_secs(3);

/// Maximum number of deletions that are resumed concurrently.
const CONCURRENCY: usize = 16;

static RESUME_FAILURES: FailureLog = FailureLog::new("finish an interrupted deletion");

/// The deletion marks that the previous round found, with their versions.
pub(super) type SeenMarks = HashMap<Target, Version>;

/// Resumes interrupted deletions.
pub struct ResumeDeletions {
    deletions: Arc<Deletions>,
    seen: SeenMarks,
}

impl ResumeDeletions {
    pub fn new(deletions: &Arc<Deletions>) -> Self {
        ResumeDeletions { deletions: Arc::clone(deletions), seen: SeenMarks::new() }
    }
}

impl Job for ResumeDeletions {
    const SCOPE: Scope = Scope::Leader;
    const STARTS_AT_ONCE: bool = true;

    fn interval(&mut self, _: &Node) -> Duration {
        INTERVAL
    }

    async fn round(&mut self, _: &Arc<Node>) {
        self.seen = round(&self.deletions, &self.seen).await;
    }
}

pub(super) async fn round(deletions: &Deletions, seen: &SeenMarks) -> SeenMarks {
    let targets = deletions.node.store.marked().await.unwrap_or_else(|error| {
        tracing::debug!(%error, "could not list the deletions in progress; the next round retries");
        Vec::new()
    });
    let visit = |target: Target| async move {
        let failed = |error: &CallError| {
            RESUME_FAILURES.failed(deletions.node.clock.now(), &target.to_string(), error)
        };
        let mark = deletions
            .node
            .store
            .mark_of(&target)
            .await
            .map_err(CallError::from)
            .inspect_err(failed)
            .ok()??;
        let version = mark.version;
        if seen.get(&target) == Some(&version) {
            match deletions.run_deletion(mark).await {
                Ok(()) => {
                    RESUME_FAILURES.succeeded();
                    tracing::info!("finished the deletion of {target}");
                }
                // The deletion was not forced and the target is not empty, so the deletion has been
                // withdrawn.
                Err(CallError::Here(LoadError::Store(StoreError::NotEmpty(_)))) => {}
                Err(error) => failed(&error),
            }
        }
        Some((target, version))
    };
    stream::iter(targets)
        .map(visit)
        .buffer_unordered(CONCURRENCY)
        .filter_map(std::future::ready)
        .collect()
        .await
}
