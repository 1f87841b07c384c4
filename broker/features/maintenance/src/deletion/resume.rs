//! Runs the deletions of large tenants and namespaces, and finishes those whose broker failed or crashed.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_cluster::jobs::{Job, JobError, JobKind, Scope, within};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::namespace::{LoadError, Mode, StoreError, Target};
use magnetar_common::metadata::Version;
use tokio::sync::Semaphore;

use super::Deletions;

/// Interval between reads of the deletion marks. A deletion is resumed when two consecutive reads find its
/// mark. A large one begins at the first read, because no request works on it.
pub(super) const INTERVAL: Duration = Duration::from_secs(3);

pub(super) const JOB_NAME: &str = "deletion";

/// Maximum number of deletions that are resumed concurrently.
const CONCURRENCY: usize = 16;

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
    const KIND: JobKind = JobKind::new(JOB_NAME, "finish an interrupted deletion", INTERVAL);
    const SCOPE: Scope = Scope::Leader;
    const STARTS_AT_ONCE: bool = true;

    fn interval(&mut self, _: &Node) -> Duration {
        INTERVAL
    }

    async fn round(&mut self, _: &Arc<Node>) -> Result<(), JobError> {
        self.seen = round(&self.deletions, &self.seen).await?;
        Ok(())
    }

    fn stand_by(&mut self, _: &Node) {
        self.deletions.counts.lock().clear();
    }
}

/// Visits every mark. A large deletion takes minutes, so the marks are read again at each interval until all visits have ended.
pub(super) async fn round(deletions: &Deletions, seen: &SeenMarks) -> Result<SeenMarks, StoreError> {
    let node = &deletions.node;
    let permits = Semaphore::new(CONCURRENCY);
    let mut seen = seen.clone();
    let mut visiting = HashSet::new();
    let mut visits = FuturesUnordered::new();
    let mut targets = node.store.marked().await?;
    let marked: HashSet<String> = targets.iter().map(Target::to_string).collect();
    seen.retain(|target, _| marked.contains(&target.to_string()));
    deletions.counts.lock().retain(|subject, _| marked.contains(subject));
    loop {
        for target in targets {
            if visiting.insert(target.clone()) {
                let earlier = seen.remove(&target);
                visits.push(visit(deletions, &permits, target, earlier));
            }
        }
        let ending = async {
            while let Some((target, version)) = visits.next().await {
                visiting.remove(&target);
                if let Some(version) = version {
                    seen.insert(target, version);
                }
            }
        };
        if within(&node.clock, INTERVAL, ending).await.is_some() {
            return Ok(seen);
        }
        // A failed read must not cancel the visits. The next round reports it.
        targets = if node.is_leader() { node.store.marked().await.unwrap_or_default() } else { Vec::new() };
    }
}

/// Returns the target with the version of its mark, unless the mark is gone.
async fn visit(
    deletions: &Deletions,
    permits: &Semaphore,
    target: Target,
    earlier: Option<Version>,
) -> (Target, Option<Version>) {
    let _permit = permits.acquire().await;
    let subject = target.to_string();
    let resuming = Box::pin(resume(deletions, &target, earlier));
    let found = deletions.node.failing_jobs.attempt(ResumeDeletions::KIND, &subject, resuming).await;
    (target, found.unwrap_or(earlier))
}

/// Runs the deletion if its mark still has the version `earlier`, or if its target is large. Returns the version of an
/// unfinished deletion's mark.
async fn resume(
    deletions: &Deletions,
    target: &Target,
    earlier: Option<Version>,
) -> Result<Option<Version>, CallError> {
    let Some(mark) = deletions.node.store.mark_of(target).await? else { return Ok(None) };
    if is_deleted_with_tenant(deletions, target).await {
        return Ok(Some(mark.version));
    }
    let is_due =
        earlier == Some(mark.version) || (mark.mode == Mode::Forced && deletions.is_large(target).await?);
    if !is_due {
        return Ok(Some(mark.version));
    }
    match deletions.run_with_progress(mark).await {
        Ok(()) => tracing::info!("finished the deletion of {target}"),
        // The deletion was not forced and the target is not empty, so the deletion has been withdrawn.
        Err(CallError::Here(LoadError::Store(StoreError::NotEmpty(_)))) => {}
        Err(error) => return Err(error),
    }
    Ok(None)
}

/// Returns whether the target is a namespace that the deletion of its tenant takes care of.
async fn is_deleted_with_tenant(deletions: &Deletions, target: &Target) -> bool {
    let Target::Namespace(name) = target else { return false };
    let found = deletions.node.store.mark_of(&Target::Tenant(name.tenant().to_owned())).await;
    matches!(found, Ok(Some(mark)) if mark.mode == Mode::Forced)
}
