//! Inspects many topics of a namespace with paged range reads, or few of them one by one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::join_all;
use magnetar_broker_metadata::namespace::{StoreError, is_heartbeat};
use magnetar_broker_topic::policies::TopicPolicies;
use magnetar_common::layout;
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};
use serde_json::{Map, Value};

use super::own_records::{OwnPolicies, ReaderRecords};
use super::pace::Pace;
use super::records::Pages;
use super::{Upkeep, inspect_topic, is_owned_and_unloaded, note};

/// Minimum number of topics for which a scan of their namespace is considered.
const SCANNED_TOPICS_MIN: usize = 16;
/// A scan reads this many topics for about the cost of reading one topic by itself.
const SCANNED_TOPICS_PER_READ: usize = 8;
/// Maximum number of topics that are read one by one at the same time. The metadata store combines their requests.
const CONCURRENCY: usize = 128;

/// Inspects every topic of a namespace that this broker owns and has not loaded.
pub(super) async fn inspect_namespace(
    upkeep: &Upkeep,
    namespace: &NamespaceName,
    pace: &Pace,
) -> Result<(), StoreError> {
    upkeep.unloaded.retain(namespace, |topic| upkeep.node.ownership.is_held(topic));
    scan(upkeep, namespace, "", pace, |_| true).await
}

/// Inspects the topics of a namespace whose own policies or readers have changed, with their partitions and segments.
pub(super) async fn inspect_changed(
    upkeep: &Upkeep,
    namespace: &NamespaceName,
    changed: &BTreeSet<TopicName>,
    pace: &Pace,
) -> Result<(), StoreError> {
    if is_scan_cheaper(upkeep, namespace, changed.len()) {
        return scan(upkeep, namespace, "", pace, |topic| changed.contains(&topic.whole())).await;
    }
    for whole in changed {
        scan(upkeep, namespace, whole.local(), pace, |topic| topic.whole() == *whole).await?;
    }
    Ok(())
}

/// Inspects the topics that were unloaded or deleted since the last call. Their old entries are dropped, because they may have
/// been in use until then.
///
/// This work has no pauses. It costs a small part of what loading the topics did, and would otherwise fall behind the clients.
pub(super) async fn inspect_departed(upkeep: &Upkeep) {
    let mut namespaces = BTreeMap::<NamespaceName, BTreeSet<TopicName>>::new();
    for topic in upkeep.node.topics.take_departed() {
        if topic.domain() == Domain::Persistent && is_owned_and_unloaded(upkeep, &topic) {
            namespaces.entry(topic.namespace().clone()).or_default().insert(topic);
        } else {
            upkeep.unloaded.forget(&topic);
        }
    }
    let mut single = Vec::new();
    for (namespace, mut topics) in namespaces {
        if is_scan_cheaper(upkeep, &namespace, topics.len()) {
            scan_departed(upkeep, &namespace, &mut topics).await;
        }
        single.extend(topics);
    }
    for chunk in single.chunks(CONCURRENCY) {
        let mut inspections = Vec::new();
        for topic in chunk {
            upkeep.unloaded.forget(topic);
            inspections.push(inspect_topic(upkeep, topic, None));
        }
        join_all(inspections).await;
    }
}

/// Inspects the `departed` topics with a scan of their namespace. If that fails, the set keeps those that were not reached.
async fn scan_departed(upkeep: &Upkeep, namespace: &NamespaceName, departed: &mut BTreeSet<TopicName>) {
    let unlimited = Pace::default();
    let scanning = scan(upkeep, namespace, "", &unlimited, |topic| {
        let has_departed = departed.remove(topic);
        if has_departed {
            upkeep.unloaded.forget(topic);
        }
        has_departed
    });
    if scanning.await.is_ok() {
        // The topics that have no records were deleted.
        for topic in std::mem::take(departed) {
            upkeep.node.failing_jobs.forget_subject(topic.as_str());
            upkeep.unloaded.forget(&topic);
        }
    }
}

/// Estimates whether one scan of a namespace costs less than reading `count` of its topics one by one. The scan also reads the
/// topics of the other brokers.
fn is_scan_cheaper(upkeep: &Upkeep, namespace: &NamespaceName, count: usize) -> bool {
    let brokers = upkeep.node.cluster.as_ref().map_or(1, |cluster| cluster.directory().now().len());
    let stored = (upkeep.unloaded.count_of(namespace) + count) * brokers;
    count >= SCANNED_TOPICS_MIN && count * SCANNED_TOPICS_PER_READ >= stored
}

/// Reads the namespace's topics whose local names begin with `start`, and inspects the wanted ones that this broker owns and has
/// not loaded.
async fn scan(
    upkeep: &Upkeep,
    namespace: &NamespaceName,
    start: &str,
    pace: &Pace,
    mut is_wanted: impl FnMut(&TopicName) -> bool + Send,
) -> Result<(), StoreError> {
    let node = &upkeep.node;
    let mut step = pace.step().await;
    let Some(shared) = node.store.policies_in_force(namespace).await? else {
        // The namespace has been deleted. Only a heartbeat topic can exist without its namespace's record.
        upkeep.unloaded.retain(namespace, is_heartbeat);
        return Ok(());
    };
    let Ok(Value::Object(shared)) = serde_json::to_value(shared) else { return Ok(()) };
    let own_policies = OwnPolicies::read(node, namespace, start).await?;
    let readers = ReaderRecords::read(node, namespace, start).await?;
    let default = TopicPolicies::new(&shared, &Map::new());
    for scheme in layout::STORED_SCHEMES {
        let mut pages = Pages::starting_with(Arc::clone(&node.metadata), namespace.clone(), scheme, start);
        while let Some(topics) = pages.next().await? {
            for (topic, records) in topics {
                if !is_wanted(&topic) || !is_owned_and_unloaded(upkeep, &topic) {
                    continue;
                }
                let policies = match own_policies.of(&topic) {
                    Ok(None) => default.clone(),
                    Ok(Some(own)) => TopicPolicies::new(&shared, &own),
                    // An inspection of the topic alone lists the damage as a failing job of that topic.
                    Err(_) => {
                        Box::pin(inspect_topic(upkeep, &topic, None)).await;
                        continue;
                    }
                };
                note(upkeep, &topic, &records, (&policies.of(&topic), &readers.of(&topic)), None).await;
            }
            drop(step);
            step = pace.step().await;
        }
    }
    Ok(())
}
