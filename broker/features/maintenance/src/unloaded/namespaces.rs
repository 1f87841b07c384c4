//! Schedules the namespaces whose unloaded topics must be inspected.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::bundles::BundleRange;
use magnetar_common::topic_name::{NamespaceName, TopicName};

use super::Unloaded;

/// Minimum interval between the inspections that changes of policies and of readers trigger.
const RESCAN_INTERVAL_MIN: Duration = Duration::from_secs(60);

/// Minimum interval between full rescans, which catch the changes that no watch reports.
const FULL_SCAN_INTERVAL_MIN: Duration = Duration::from_secs(60 * 60);
/// The interval between full rescans for each unloaded topic, which makes an hour for 100,000. The cost of the rescans per
/// hour therefore stops growing there.
const FULL_SCAN_INTERVAL_PER_TOPIC: Duration = Duration::from_millis(36);

/// The queue of namespaces whose unloaded topics on this broker must be inspected.
#[derive(Default)]
pub(super) struct Namespaces {
    /// The queued namespaces, each with the earliest time at which it may be scanned.
    waiting: BTreeMap<NamespaceName, Duration>,
    /// The entries of `waiting` in the order of their times.
    order: BTreeSet<(Duration, NamespaceName)>,
    /// The topics whose own records have changed, by namespace.
    changed_topics: BTreeMap<NamespaceName, BTreeSet<TopicName>>,
    /// The held bundles, sorted.
    held: Vec<(NamespaceName, BundleRange)>,
    /// The times at which all namespaces, and those with changed policies, were last queued.
    queued_all: Option<Duration>,
    queued_changed: Duration,
    now: Duration,
}

impl Namespaces {
    /// Queues the namespaces of newly acquired bundles, and those whose policies have changed.
    pub(super) async fn follow(&mut self, node: &Node, unloaded: &Unloaded) -> Result<(), StoreError> {
        self.now = node.clock.now();
        self.follow_bundles(node, unloaded);
        let is_all_due = self.is_full_scan_due(unloaded);
        let has_changes = !node.topics.changed_namespaces().is_empty();
        if is_all_due || (has_changes && self.now >= self.queued_changed + RESCAN_INTERVAL_MIN) {
            let mut all = self.with_owned_topics(node).await?;
            // A scan drops the topics of a namespace that has been deleted or has moved.
            all.extend(unloaded.namespaces());
            let mut changed = std::mem::take(&mut *node.topics.changed_namespaces());
            for namespace in all {
                let topics = changed.take_topics(&namespace);
                if is_all_due || changed.contains(&namespace) {
                    self.enqueue(namespace, self.now);
                } else if !topics.is_empty() {
                    self.changed_topics.entry(namespace).or_default().extend(topics);
                }
            }
            self.queued_changed = self.now;
            if is_all_due {
                self.queued_all = Some(self.now);
            }
        }
        Ok(())
    }

    /// Removes and returns the due namespace that has waited longest.
    pub(super) fn next(&mut self) -> Option<NamespaceName> {
        if self.order.first()?.0 > self.now {
            return None;
        }
        let (_, next) = self.order.pop_first()?;
        self.waiting.remove(&next);
        Some(next)
    }

    /// Removes and returns the topics whose own records have changed, by namespace.
    pub(super) fn take_changed_topics(&mut self) -> BTreeMap<NamespaceName, BTreeSet<TopicName>> {
        std::mem::take(&mut self.changed_topics)
    }

    /// Returns the namespace's bundles that this broker held at the last call of [`Self::follow`].
    pub(super) fn held_of(&self, namespace: &NamespaceName) -> Vec<(NamespaceName, BundleRange)> {
        let first = self.held.partition_point(|(held, _)| held < namespace);
        self.held[first..].iter().take_while(|(held, _)| held == namespace).cloned().collect()
    }

    pub(super) fn enqueue(&mut self, namespace: NamespaceName, not_before: Duration) {
        let known = self.waiting.entry(namespace.clone()).or_insert(not_before);
        self.order.remove(&(*known, namespace.clone()));
        *known = not_before.min(*known);
        self.order.insert((*known, namespace));
    }

    /// Queues the namespaces of the acquired bundles, and drops the topics of the lost ones.
    fn follow_bundles(&mut self, node: &Node, unloaded: &Unloaded) {
        let Some(cluster) = &node.cluster else { return };
        let held = cluster.held();
        if held == self.held {
            return;
        }
        for namespace in namespaces_only_in(&held, &self.held) {
            self.enqueue(namespace, self.now);
        }
        for namespace in namespaces_only_in(&self.held, &held) {
            unloaded.retain(&namespace, |topic| node.ownership.is_held(topic));
        }
        unloaded.coverage.keep_only(&held);
        self.held = held;
    }

    fn is_full_scan_due(&self, unloaded: &Unloaded) -> bool {
        let Some(queued_at) = self.queued_all else { return true };
        let age = self.now.saturating_sub(queued_at);
        age >= FULL_SCAN_INTERVAL_MIN
            && age >= FULL_SCAN_INTERVAL_PER_TOPIC * u32::try_from(unloaded.count()).unwrap_or(u32::MAX)
    }

    /// Returns the namespaces in which this broker may own topics.
    async fn with_owned_topics(&self, node: &Node) -> Result<BTreeSet<NamespaceName>, StoreError> {
        if node.cluster.is_some() {
            return Ok(self.held.iter().map(|(namespace, _)| namespace.clone()).collect());
        }
        Ok(BTreeSet::from_iter(node.store.all_namespaces().await?))
    }
}

/// Returns the namespaces of those `bundles` that are not among `others`, which must be sorted.
fn namespaces_only_in(
    bundles: &[(NamespaceName, BundleRange)],
    others: &[(NamespaceName, BundleRange)],
) -> BTreeSet<NamespaceName> {
    let only = bundles.iter().filter(|bundle| others.binary_search(bundle).is_err());
    only.map(|(namespace, _)| namespace.clone()).collect()
}
