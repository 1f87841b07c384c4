//! Finds the bundles whose stored topics no broker counts: those without an owner, and those that their new owner has not
//! inspected yet.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join};
use magnetar_broker_cluster::jobs::within;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_cluster::ownership::Cluster;
use magnetar_broker_metadata::namespace::{StoreError, is_heartbeat};
use magnetar_common::bundles::BundleRange;
use magnetar_common::layout;
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName, decode};

use super::Unloaded;

/// Timeout for each search. A summary must be served while the metadata store is unavailable.
const TIMEOUT: Duration = Duration::from_millis(1_500);
/// Lifetime of the finding that every bundle has an owner, unless an owner changes.
const COMPLETE_TTL: Duration = Duration::from_secs(10 * 60);
/// Minimum lifetime of a finding, as a multiple of the time that its search took.
const SLOW_TTL_FACTOR: u32 = 10;
/// Maximum number of namespaces that are searched concurrently.
const CONCURRENCY: usize = 16;
/// Maximum number of uninspected namespaces whose topics are listed for one caller. The bundles of the others all count.
const LISTED_NAMESPACES_MAX: usize = 16;
/// Number of a namespace's first records that are searched for topics of unowned bundles, before all topics are listed.
const SAMPLED_RECORDS: usize = 128;

type Bundle = (NamespaceName, BundleRange);

#[derive(Default)]
pub(super) struct Coverage {
    /// The held bundles whose topics have been inspected since this broker acquired them.
    inspected: parking_lot::Mutex<BTreeSet<Bundle>>,
    /// The last finding. The lock is held during a search.
    unowned: Arc<tokio::sync::Mutex<Option<Finding>>>,
}

struct Finding {
    /// The namespace of each unowned bundle.
    namespaces: Vec<NamespaceName>,
    ownership_changes: u64,
    at: Duration,
    lifetime_min: Duration,
}

impl Finding {
    /// Returns the time for which a finding is kept although owners change. One that lists bundles is kept by the cost of
    /// its search, because a pool can lack brokers for long. A complete one could hide a loss, so it is kept only if the
    /// caller of its search has given up.
    fn lifetime_after(took: Duration, is_complete: bool) -> Duration {
        let cost = if is_complete { took.saturating_sub(TIMEOUT) } else { took };
        (cost * SLOW_TTL_FACTOR).min(Duration::from_secs(60))
    }

    fn is_current(&self, now: Duration, ownership_changes: u64) -> bool {
        let age = now.saturating_sub(self.at);
        let is_still_complete = self.namespaces.is_empty() && self.ownership_changes == ownership_changes;
        age < self.lifetime_min || (is_still_complete && age < COMPLETE_TTL)
    }
}

impl Coverage {
    pub(super) fn note_inspected(&self, bundles: Vec<Bundle>) {
        self.inspected.lock().extend(bundles);
    }

    /// `held` must be sorted.
    pub(super) fn keep_only(&self, held: &[Bundle]) {
        self.inspected.lock().retain(|bundle| held.binary_search(bundle).is_ok());
    }
}

impl Unloaded {
    /// Returns the namespace of each bundle in the cluster that has stored topics and no owner, or `None` if that is unknown.
    pub async fn unowned_bundles(&self, node: &Arc<Node>) -> Option<Vec<NamespaceName>> {
        let Some(cluster) = node.cluster.clone() else { return Some(Vec::new()) };
        let lock = Arc::clone(&self.coverage.unowned);
        let searcher = Arc::clone(node);
        let search = async move {
            let mut last = lock.lock_owned().await;
            let began = searcher.clock.now();
            let ownership_changes = cluster.ownership_changes();
            if let Some(finding) =
                last.as_ref().filter(|finding| finding.is_current(began, ownership_changes))
            {
                return Some(finding.namespaces.clone());
            }
            // The task outlives a caller that gives up.
            let task = tokio::spawn(async move {
                let namespaces = find_unowned(&searcher, &cluster).await.ok()?;
                let at = searcher.clock.now();
                let lifetime_min = Finding::lifetime_after(at.saturating_sub(began), namespaces.is_empty());
                *last = Some(Finding { namespaces: namespaces.clone(), ownership_changes, at, lifetime_min });
                Some(namespaces)
            });
            task.await.ok()?
        };
        within(&node.clock, TIMEOUT, search).await?
    }

    /// Counts this broker's new bundles that have a stored topic which it does not know yet, in the selected namespaces.
    /// Returns `None` if the number is unknown.
    pub async fn uninspected_bundles(
        &self,
        node: &Node,
        is_selected: impl Fn(&NamespaceName) -> bool,
    ) -> Option<usize> {
        let held = node.cluster.as_ref().map(|cluster| cluster.held()).unwrap_or_default();
        let mut pending = BTreeMap::<NamespaceName, Vec<BundleRange>>::new();
        for bundle in held {
            if is_selected(&bundle.0) && !self.coverage.inspected.lock().contains(&bundle) {
                pending.entry(bundle.0).or_default().push(bundle.1);
            }
        }
        if pending.is_empty() {
            return Some(0);
        }
        let count = async move {
            let mut count = 0;
            for (number, (namespace, ranges)) in pending.into_iter().enumerate() {
                if number >= LISTED_NAMESPACES_MAX {
                    count += ranges.len();
                    continue;
                }
                let mut topics = stored_topics(node, &namespace).await.ok()?;
                topics.retain(|topic| node.topics.get(topic).is_none() && self.unused_ms(topic).is_none());
                let hashes = Vec::from_iter(topics.iter().map(TopicName::bundle_hash));
                count +=
                    ranges.iter().filter(|range| hashes.iter().any(|hash| range.contains(*hash))).count();
            }
            Some(count)
        };
        within(&node.clock, TIMEOUT, count).await?
    }
}

async fn find_unowned(node: &Node, cluster: &Cluster) -> Result<Vec<NamespaceName>, StoreError> {
    let (owners, namespaces) = try_join(cluster.owners(), node.store.all_namespaces()).await?;
    let owned: HashSet<String> = owners.into_keys().collect();
    let mut found = Vec::new();
    for chunk in namespaces.chunks(CONCURRENCY) {
        let mut searches = Vec::new();
        for namespace in chunk {
            searches.push(count_unowned(node, cluster, namespace, &owned));
        }
        let counts = join_all(searches).await;
        for (namespace, count) in chunk.iter().zip(counts) {
            found.extend(std::iter::repeat_n(namespace.clone(), count?));
        }
    }
    Ok(found)
}

async fn count_unowned(
    node: &Node,
    cluster: &Cluster,
    namespace: &NamespaceName,
    owned: &HashSet<String>,
) -> Result<usize, StoreError> {
    match unserved(node, cluster, namespace, owned).await {
        Ok(topics) => Ok(topics.len()),
        // The namespace was deleted after it was listed.
        Err(StoreError::NotFound(_)) => Ok(0),
        // No broker can claim a bundle of a damaged namespace.
        Err(StoreError::Corrupt { .. }) => Ok(stored_topics(node, namespace).await?.len().min(1)),
        Err(error) => Err(error),
    }
}

/// Returns one topic from each bundle that has topics but no owner.
pub(super) async fn unserved(
    node: &Node,
    cluster: &Cluster,
    namespace: &NamespaceName,
    owned: &HashSet<String>,
) -> Result<Vec<TopicName>, StoreError> {
    let bundles = cluster.boundaries().get(namespace).await?.bundles;
    let mut unowned = BTreeSet::from_iter(bundles.all());
    unowned.retain(|range| !owned.contains(&format!("{namespace}/{range}")));
    if unowned.is_empty() {
        return Ok(Vec::new());
    }
    let mut found = sampled_topics(node, namespace).await?;
    found.retain(|topic| unowned.remove(&bundles.of_hash(topic.bundle_hash())));
    if !unowned.is_empty() {
        let mut topics = node.store.scalable_topics(namespace).await?;
        topics.extend(stored_topics(node, namespace).await?);
        topics.retain(|topic| unowned.remove(&bundles.of_hash(topic.bundle_hash())));
        found.extend(topics);
    }
    found.sort_by_key(TopicName::bundle_hash);
    Ok(found)
}

/// Returns the first few topics of a namespace, which usually include one from each of its bundles.
async fn sampled_topics(node: &Node, namespace: &NamespaceName) -> Result<Vec<TopicName>, StoreError> {
    let prefix = format!("{}/", layout::managed_ledgers(namespace));
    let mut topics = Vec::new();
    for (key, _) in node.metadata.scan(&prefix, None, SAMPLED_RECORDS).await? {
        // A cursor's key has a further part.
        let name = key[prefix.len()..].split('/').next().and_then(decode);
        let topic = name.and_then(|name| TopicName::new(Domain::Persistent, namespace.clone(), &name).ok());
        topics.extend(topic.filter(|topic| !is_heartbeat(topic)));
    }
    Ok(topics)
}

/// Lists the topics that have a managed ledger, except for the heartbeat topics, which belong to no bundle.
async fn stored_topics(node: &Node, namespace: &NamespaceName) -> Result<Vec<TopicName>, StoreError> {
    let mut topics = Vec::new();
    for scheme in layout::STORED_SCHEMES {
        let names = node.metadata.children(&layout::managed_ledgers_of(namespace, scheme)).await?;
        let parse = |name: &String| TopicName::of_scheme(scheme, namespace.clone(), &decode(name)?).ok();
        topics.extend(names.iter().filter_map(parse).filter(|topic| !is_heartbeat(topic)));
    }
    Ok(topics)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_that_finds_unowned_bundles_is_not_repeated_at_once() {
        let took = Duration::from_secs(1);
        assert_eq!(Finding::lifetime_after(took, false), Duration::from_secs(10));
        assert_eq!(Finding::lifetime_after(took, true), Duration::ZERO);
    }
}
