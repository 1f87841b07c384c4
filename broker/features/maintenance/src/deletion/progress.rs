//! Counts the topics of a deletion, and reports how far it has come.
//!
//! The counts are only in the leader's memory. A new leader starts again with the topics that are left.

use magnetar_broker_cluster::calls::{CallError, Endpoint, Route};
use magnetar_broker_metadata::namespace::{Mark, StoreError, Target};
use magnetar_common::layout;
use magnetar_common::topic_name::{Domain, TopicName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Deletions;
use super::resume::JOB_NAME;

/// The route at which a broker runs [`Deletions::own_progress`].
pub const DELETION_PROGRESS: Endpoint<String, Vec<DeletionProgress>> = Endpoint::new(Route::DeletionProgress);

/// The state of the deletion of a tenant or a namespace.
#[derive(Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DeletionStatus {
    pub is_being_deleted: bool,
    /// The progress of a deletion in the background, or null while no broker reports any.
    pub progress: Option<DeletionProgress>,
    /// The namespaces of the tenant that are being deleted. The list is empty for a namespace.
    pub namespaces_being_deleted: Vec<String>,
}

/// The progress of a deletion. Each partition counts as a topic.
#[derive(Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DeletionProgress {
    /// Number of topics that were deleted since the current leader took the deletion up.
    pub topics_deleted: u64,
    /// Number of topics that are left, or null while they are counted.
    pub topics_left: Option<u64>,
    /// The error of the latest attempt, if it has failed. The deletion is retried.
    pub error: Option<String>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Counts {
    deleted: u64,
    total: Option<u64>,
}

impl Deletions {
    #[magnetar_common::boxed]
    pub async fn status(&self, target: &Target) -> Result<DeletionStatus, StoreError> {
        let marked = self.node.store.marked().await?;
        let is_being_deleted = marked.contains(target);
        let mut progress = None;
        if is_being_deleted {
            let subject = target.to_string();
            let call = DELETION_PROGRESS.call(&subject);
            let reported = self.node.calls.gather(self.own_progress(&subject), call).await;
            progress = reported.items.into_iter().next();
        }
        let mut namespaces_being_deleted = Vec::new();
        for other in &marked {
            if let (Target::Tenant(tenant), Target::Namespace(name)) = (target, other)
                && name.tenant() == tenant.as_str()
            {
                namespaces_being_deleted.push(name.to_string());
            }
        }
        Ok(DeletionStatus { is_being_deleted, progress, namespaces_being_deleted })
    }

    /// Returns the progress of the target that is displayed as `subject`, or nothing if this broker does not work on it.
    pub fn own_progress(&self, subject: &str) -> Vec<DeletionProgress> {
        let counts = self.counts.lock().get(subject).copied();
        let failure = self.node.failing_jobs.of(subject).into_iter().find(|job| job.kind == JOB_NAME);
        let progress = counts.map(|Counts { deleted, total }| DeletionProgress {
            topics_deleted: deleted,
            topics_left: total.map(|total| total.saturating_sub(deleted)),
            error: failure.map(|job| job.error),
        });
        Vec::from_iter(progress)
    }

    /// Runs a deletion, and keeps its counts until it has succeeded.
    #[magnetar_common::boxed]
    pub(super) async fn run_with_progress(&self, mark: Mark) -> Result<(), CallError> {
        let target = mark.target.clone();
        let subject = target.to_string();
        let deleted_before = self.counts.lock().entry(subject.clone()).or_default().deleted;
        // The count stays ahead of the deletion, because it only reads.
        let counting = async {
            if let Ok(left) = self.count_topics(&target, u64::MAX).await
                && let Some(counts) = self.counts.lock().get_mut(&subject)
            {
                counts.total = Some(deleted_before + left);
            }
            std::future::pending::<Result<(), CallError>>().await
        };
        let outcome = tokio::select! {
            biased;
            outcome = counting => outcome,
            outcome = self.run_deletion(mark) => outcome,
        };
        if outcome.is_ok() {
            self.counts.lock().remove(&subject);
        }
        outcome
    }

    /// Counts a deleted topic for its namespace and its tenant.
    pub(super) fn note_progress(&self, topic: &TopicName) {
        if topic.domain() != Domain::Persistent {
            return;
        }
        let namespace = topic.namespace();
        for target in [Target::Namespace(namespace.clone()), Target::Tenant(namespace.tenant().to_owned())] {
            if let Some(counts) = self.counts.lock().get_mut(&target.to_string()) {
                counts.deleted += 1;
            }
        }
    }

    /// Returns whether a tenant or a namespace has too many topics for a request to wait for their deletion.
    pub(super) async fn is_large(&self, target: &Target) -> Result<bool, StoreError> {
        let owner = match target {
            Target::Tenant(name) => name.as_str(),
            Target::Namespace(name) => name.as_str(),
            Target::Topic(_) => return Ok(false),
        };
        let max = self.node.config.awaited_topics_max;
        // The store counts keys without reading them, but that includes the cursors.
        let prefix = format!("{}/{owner}/", layout::MANAGED_LEDGERS);
        if self.node.metadata.count(&prefix).await? <= max {
            return Ok(false);
        }
        Ok(self.count_topics(target, max).await? > max)
    }

    /// Counts the stored topics of a tenant or a namespace, and stops once there are more than `max`.
    #[magnetar_common::boxed]
    async fn count_topics(&self, target: &Target, max: u64) -> Result<u64, StoreError> {
        let namespaces = match target {
            Target::Tenant(name) => match self.node.store.namespaces(name).await {
                Err(StoreError::NotFound(_)) => Vec::new(),
                listed => listed?,
            },
            Target::Namespace(name) => vec![name.clone()],
            Target::Topic(_) => Vec::new(),
        };
        let mut count = 0;
        for namespace in &namespaces {
            let mut pages = self.pages_of(namespace);
            while count <= max {
                let Some(topics) = pages.next().await? else { break };
                count += topics.iter().filter(|(_, records)| records.ledgers.is_some()).count() as u64;
                // A standalone broker's store never blocks.
                tokio::task::consume_budget().await;
            }
        }
        Ok(count)
    }
}
