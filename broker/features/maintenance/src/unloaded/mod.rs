//! Maintains the topics that this broker owns but has not loaded, so that expiry, retention, compaction and
//! quotas apply to them and their backlogs appear in the metrics.
//!
//! An unloaded topic changes only through time, policies and readers. Its records are therefore inspected only when
//! this broker acquires its bundle, when it is unloaded, and when its policies or readers change. An inspection costs a
//! fraction of a metadata request, and yields the topic's statistics and the time at which maintenance is
//! due. At that time the topic is visited: it is loaded, performs the maintenance, and is unloaded again
//! unless a client has connected. A topic that was just unloaded is inspected at once. All other work alternates with pauses,
//! so it uses only a fraction of one CPU however many topics there are. A round without such work makes no request and touches no topic.

mod claims;
mod coverage;
mod figures;
mod namespaces;
mod own_records;
mod pace;
mod records;
#[cfg(test)]
mod request_tests;
mod scans;
mod stored_topic;
#[cfg(test)]
mod tests;
mod visit;

use std::sync::Arc;
use std::time::Duration;

pub use claims::assign_bundles;
use figures::Due;
use futures::future::{join_all, join3};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_topic::replication::Replicators;

use crate::deletion::Deletions;
pub use figures::{Figures, Unloaded};
use magnetar_broker_cluster::jobs::{Job, JobError, JobKind};
use magnetar_broker_log::managed_ledger::MlError;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_topic::policies::TopicPolicies;
use magnetar_broker_topic::retention::TopicRecord;
use magnetar_broker_topic::{AtRest, COMPACTION_JOB, READER_GRACE_PERIOD};
use magnetar_common::layout;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use namespaces::Namespaces;
use own_records::OwnPolicies;
use pace::Pace;
pub(crate) use pace::pause_after_work;
pub use records::{Pages, TopicRecords};
use serde_json::Map;
use stored_topic::{RecordError, StoredTopic};

/// Interval between maintenance rounds while no work is waiting.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// Time after which a round starts no further scan, or no further visit, so that each kind of work gets its turn.
const TURN_TIME: Duration = Duration::from_secs(2);
/// Number of namespaces that are scanned concurrently. In a busy cluster, a scan spends most of its time waiting.
const CONCURRENT_SCANS: usize = 8;

/// Interval between scans for topics whose task has failed. Usually their clients have reloaded them long
/// before.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);

/// Minimum interval between maintenance visits to a topic. A tenth of the topic's message TTL is used instead
/// if that is longer.
const REVISIT_INTERVAL_MIN: Duration = Duration::from_secs(60);

/// Interval between maintenance visits if the last visit had no effect, or if a cursor's state is too large
/// for its record, so that the due time is unknown.
const REVISIT_INTERVAL_LONG: Duration = Duration::from_secs(60 * 60);

/// Delay before a topic is loaded again for an offload that a visit has left, if that is not listed as a failing job.
const OFFLOAD_REVISIT_INTERVAL: Duration = Duration::from_secs(5 * 60);

const INSPECTION: JobKind = JobKind::new("inspection", "inspect unloaded topics", REVISIT_INTERVAL_MIN);

/// The state of a topic at the end of a maintenance visit.
struct VisitResult {
    /// The start of the visit, in ms since the Unix epoch.
    began_ms: u64,
    figures: Figures,
    at_rest: AtRest,
    dirty_since_ms: Option<u64>,
}

/// The parts of a broker that the maintenance of its unloaded topics uses.
pub struct Upkeep {
    pub node: Arc<Node>,
    pub unloaded: Arc<Unloaded>,
    pub deletions: Arc<Deletions>,
    pub replicators: Arc<dyn Replicators>,
}

/// Maintains this broker's unloaded topics.
pub struct Maintenance {
    upkeep: Arc<Upkeep>,
    namespaces: Namespaces,
    swept_at: Duration,
    /// Whether the last round ran out of time, so that the next one follows at once.
    is_busy: bool,
}

impl Job for Maintenance {
    const KIND: JobKind =
        JobKind::new("namespace-listing", "list the namespaces for maintenance", ROUND_INTERVAL)
            .at_most(Duration::from_secs(10));
    const STARTS_AT_ONCE: bool = true;

    fn interval(&mut self, _: &Node) -> Duration {
        if self.is_busy { Duration::ZERO } else { ROUND_INTERVAL }
    }

    async fn round(&mut self, node: &Arc<Node>) -> Result<(), JobError> {
        let upkeep = &Arc::clone(&self.upkeep);
        node.failing_jobs.prune(|topic| node.ownership.is_held(topic));
        let listed = self.namespaces.follow(node, &upkeep.unloaded).await;
        let now = node.clock.now();
        if now >= self.swept_at + SWEEP_INTERVAL {
            self.swept_at = now;
            node.topics.sweep();
        }
        for namespace in upkeep.deletions.take_emptied() {
            upkeep.unloaded.retain(&namespace, |_| false);
        }
        Box::pin(scans::inspect_departed(upkeep)).await;
        let pace = Pace::default();
        let scanning = async {
            self.scan_changed_topics(upkeep, &pace).await;
            self.scan_namespaces(upkeep, &pace).await
        };
        let has_more_scans = Box::pin(pace.limit(&*node.clock, scanning)).await;
        let has_more_visits = visit::visit_due(upkeep).await;
        self.is_busy = has_more_scans || has_more_visits;
        Ok(listed?)
    }
}

impl Maintenance {
    pub fn new(upkeep: Upkeep) -> Self {
        Maintenance {
            upkeep: Arc::new(upkeep),
            namespaces: Namespaces::default(),
            swept_at: Duration::ZERO,
            is_busy: false,
        }
    }

    async fn scan_changed_topics(&mut self, upkeep: &Upkeep, pace: &Pace) {
        for (namespace, topics) in self.namespaces.take_changed_topics() {
            // The scan of the whole namespace has a backoff, and is listed if it fails too.
            if scans::inspect_changed(upkeep, &namespace, &topics, pace).await.is_err() {
                self.namespaces.enqueue(namespace, upkeep.node.clock.now());
            }
        }
    }

    /// Scans the queued namespaces for one turn. Returns whether the turn has run out of time.
    async fn scan_namespaces(&mut self, upkeep: &Upkeep, pace: &Pace) -> bool {
        let node = &upkeep.node;
        let end = node.clock.now() + TURN_TIME;
        while node.clock.now() < end {
            let due = Vec::from_iter(std::iter::from_fn(|| self.namespaces.next()).take(CONCURRENT_SCANS));
            if due.is_empty() {
                return false;
            }
            let began = node.clock.now();
            let mut scans = Vec::new();
            for namespace in &due {
                scans.push(scans::inspect_namespace(upkeep, namespace, pace));
            }
            let outcomes = join_all(scans).await;
            let has_failed = outcomes.iter().any(Result::is_err);
            for (namespace, outcome) in due.into_iter().zip(outcomes) {
                self.note_scan(namespace, outcome, began);
            }
            // The other namespaces wait for the next round, because the metadata store may be unavailable.
            if has_failed {
                return false;
            }
        }
        true
    }

    fn note_scan(&mut self, namespace: NamespaceName, outcome: Result<(), StoreError>, began: Duration) {
        let Upkeep { node, unloaded, .. } = &*self.upkeep;
        let subject = format!("namespace {namespace}");
        match outcome {
            Ok(()) => {
                node.failing_jobs.succeeded(INSPECTION, &subject);
                unloaded.coverage.note_inspected(self.namespaces.held_of(&namespace));
            }
            Err(error) => {
                let now = node.clock.now();
                let delay = node.failing_jobs.failed(INSPECTION, &subject, now.saturating_sub(began), error);
                self.namespaces.enqueue(namespace, now + delay);
            }
        }
    }
}

/// The sums over the stored topics of a namespace.
#[derive(Default)]
pub(crate) struct StoredSums {
    /// The bytes on the bookies that the topics' retention keeps whether or not they are consumed.
    pub(crate) retained_bytes: u64,
    /// The bytes of the ledgers in object stores, each counted once.
    pub(crate) offloaded_bytes: u64,
}

/// Passes each stored topic of a namespace to `visit`, with the bytes that its record shows on the bookies, and whether
/// those are all of its bytes.
pub(crate) async fn stored_bytes(
    node: &Node,
    namespace: &NamespaceName,
    mut visit: impl FnMut(TopicName, u64, bool),
) -> Result<StoredSums, StoreError> {
    let mut sums = StoredSums::default();
    let default_copies = node.config.managed_ledgers().quorums.write;
    let common = match node.store.common_policies(namespace).await {
        Err(StoreError::Corrupt { .. }) => None,
        common => Some(common?),
    };
    let own_policies = OwnPolicies::read(node, namespace, "").await?;
    let default = common.as_ref().map(|common| common.with(&Map::new()));
    for scheme in layout::STORED_SCHEMES {
        let mut pages = Pages::new(Arc::clone(&node.metadata), namespace.clone(), scheme);
        while let Some(topics) = pages.next().await? {
            for (topic, records) in topics {
                let Some(record) = &records.ledgers else { continue };
                let name = topic.managed_ledger_name();
                // Damaged policies leave the copies and the retention unknown.
                let policies = match own_policies.of(&topic) {
                    Ok(None) => default.clone(),
                    Ok(Some(own)) => common.as_ref().map(|common| common.with(&own)),
                    Err(_) => None,
                };
                let quorums = policies.as_ref().and_then(|policies| policies.quorums);
                let retention = policies.map(|policies| policies.retention);
                let copies = quorums.map_or(default_copies, |quorums| quorums.write);
                let (bytes, is_exact) =
                    match StoredTopic::read(&node.metadata, &name, record, &records.cursors).await {
                        Ok(stored) => {
                            if let Some(retention) = retention {
                                sums.retained_bytes +=
                                    stored.retained_bytes(copies.into(), retention, node.clock.unix_ms());
                            }
                            sums.offloaded_bytes += stored.offloaded_bytes();
                            stored.bytes_on_bookies(copies.into())
                        }
                        Err(error @ RecordError::Ledgers(MlError::Metadata(_))) => {
                            return Err(StoreError::Metadata(error.to_string()));
                        }
                        Err(_) => (0, false),
                    };
                visit(topic, bytes, is_exact);
            }
        }
    }
    Ok(sums)
}

/// Returns whether this broker owns the topic and has not loaded it.
fn is_owned_and_unloaded(upkeep: &Upkeep, topic: &TopicName) -> bool {
    upkeep.node.ownership.is_held(topic) && upkeep.node.topics.get(topic).is_none()
}

/// Inspects one topic's records. `visited` is the topic's state at the end of a maintenance visit, if one has
/// just ended.
async fn inspect_topic(upkeep: &Upkeep, topic: &TopicName, visited: Option<VisitResult>) {
    if topic.domain() != magnetar_common::topic_name::Domain::Persistent
        || !is_owned_and_unloaded(upkeep, topic)
    {
        return upkeep.unloaded.forget(topic);
    }
    let node = &upkeep.node;
    let records = TopicRecords::read(&node.metadata, topic);
    let (records, policies, readers) =
        join3(records, node.policies.of(topic), node.store.topic_record(topic)).await;
    match (records.map_err(StoreError::from), policies, readers) {
        (Ok(records), Ok(policies), Ok(record)) => {
            note(upkeep, topic, &records, (&policies, &record), visited).await
        }
        (Err(error), ..) | (_, Err(error), _) | (.., Err(error)) => {
            let now_ms = upkeep.node.clock.unix_ms();
            let delay = upkeep.node.failing_jobs.failed(INSPECTION, topic.as_str(), Duration::ZERO, error);
            let figures = visited.map(|visited| visited.figures);
            upkeep.unloaded.note(
                &upkeep.node.accounts,
                topic.clone(),
                figures,
                Due::At(later(now_ms, delay)),
                now_ms,
            );
        }
    }
}

/// Records the topic's statistics and the time at which its next maintenance is due.
async fn note(
    upkeep: &Upkeep,
    topic: &TopicName,
    records: &TopicRecords,
    (policies, readers): (&TopicPolicies, &TopicRecord),
    visited: Option<VisitResult>,
) {
    let failing = &upkeep.node.failing_jobs;
    let now_ms = upkeep.node.clock.unix_ms();
    let Some(record) = &records.ledgers else {
        failing.forget_subject(topic.as_str());
        return upkeep.unloaded.forget(topic);
    };
    let stored = match StoredTopic::read(
        &upkeep.node.metadata,
        &topic.managed_ledger_name(),
        record,
        &records.cursors,
    )
    .await
    {
        Err(error @ RecordError::Ledgers(MlError::Metadata(_))) => {
            let delay = failing.failed(INSPECTION, topic.as_str(), Duration::ZERO, error);
            return upkeep.unloaded.note(
                &upkeep.node.accounts,
                topic.clone(),
                None,
                Due::At(later(now_ms, delay)),
                now_ms,
            );
        }
        Ok(stored) => stored,
        Err(error) => {
            let kind = INSPECTION.at_least(REVISIT_INTERVAL_LONG);
            let due_ms = later(now_ms, failing.failed(kind, topic.as_str(), Duration::ZERO, error));
            return upkeep.unloaded.note_damaged(&upkeep.node.accounts, topic.clone(), due_ms, now_ms);
        }
    };
    failing.succeeded(INSPECTION, topic.as_str());
    if stored.needs_replicators(policies, &upkeep.node.config.cluster) {
        upkeep.replicators.wake(topic.as_str(), true);
    }
    let oldest_ms = visited.as_ref().and_then(|visited| visited.at_rest.oldest_ms);
    let unused_ms = upkeep.unloaded.unused_ms(topic).unwrap_or(now_ms);
    let compaction_ms =
        stored.compaction_ms(policies, visited.as_ref().and_then(|visited| visited.dirty_since_ms));
    // A visit skips a compaction whose entries have not reached the minimum lag yet, so another visit may be
    // useful soon.
    let compaction_ms = compaction_ms.map(|at| at.max(now_ms + 1));
    let backoff = failing.wait(COMPACTION_JOB, topic.as_str()).unwrap_or_default();
    let compaction_ms = compaction_ms.map(|at| at.max(later(now_ms, backoff)));
    // An offload that is still due after a visit has failed, and is retried by another visit.
    let retry_ms = visited.as_ref().map_or(0, |_| later(now_ms, OFFLOAD_REVISIT_INTERVAL));
    let offload_ms = upkeep
        .node
        .tier
        .as_ref()
        .and_then(|_| stored.offload_ms(policies))
        .map(|at| if at <= now_ms { at.max(retry_ms) } else { at });
    let due_as_of = |as_of_ms| {
        stored
            .due(policies, readers, oldest_ms, unused_ms, as_of_ms)
            .earlier(compaction_ms)
            .earlier(offload_ms)
    };
    let due = next_visit(due_as_of, policies, visited.as_ref().map(|visited| visited.began_ms), now_ms);
    // A failing job is retried as if the topic were loaded, and so stays listed.
    let retry = failing.next_retry(topic.as_str());
    let due = due.earlier(retry.map(|wait| later(now_ms, wait.max(REVISIT_INTERVAL_MIN))));
    // If a client has loaded the topic in the meantime, the metrics use its live statistics instead.
    upkeep.unloaded.note(
        &upkeep.node.accounts,
        topic.clone(),
        stored.figures().or(visited.map(|visited| visited.figures)),
        due,
        now_ms,
    );
}

/// Returns the time of a topic's next visit. `due_as_of` tells when work is due as seen at a given time, and reports overdue
/// work at that time or earlier. `visit_began_ms` is the start of the visit that has just ended, if there was one.
fn next_visit(
    due_as_of: impl Fn(u64) -> Due,
    policies: &TopicPolicies,
    visit_began_ms: Option<u64>,
    now_ms: u64,
) -> Due {
    let Some(began_ms) = visit_began_ms else {
        // The first visit is delayed, because clients that lost their broker may be reconnecting, and the topic
        // is better loaded on their behalf.
        let back = later(now_ms, READER_GRACE_PERIOD);
        return match due_as_of(now_ms) {
            Due::Never => Due::Never,
            Due::Unknown => Due::At(back),
            Due::At(at) => Due::At(at.max(back)),
        };
    };
    match due_as_of(began_ms) {
        Due::Never => Due::Never,
        Due::Unknown => Due::At(later(now_ms, REVISIT_INTERVAL_LONG)),
        // The visit has left work that was due at its start, so another visit soon would not help. That does not follow for
        // work which became due during the visit.
        Due::At(at) if at <= began_ms => Due::At(later(now_ms, REVISIT_INTERVAL_LONG)),
        Due::At(at) => {
            let pause =
                policies.expiry().map_or(REVISIT_INTERVAL_MIN, |age| REVISIT_INTERVAL_MIN.max(age / 10));
            Due::At(at.max(later(now_ms, pause)))
        }
    }
}

fn later(now_ms: u64, by: Duration) -> u64 {
    now_ms.saturating_add(u64::try_from(by.as_millis()).unwrap_or(u64::MAX))
}
