//! Which namespaces are to be looked through, and what policies their topics have of their own.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use magnetar_common::bundles::BundleRange;
use magnetar_common::topic_name::{NamespaceName, TopicName, decode};
use serde_json::{Map, Value};

use crate::namespace::{StoreError, TOPIC_POLICIES};
use crate::service::BrokerService;

/// After policies have changed anywhere, everything is looked at again, but no more often than this.
const POLICIES_EVERY: Duration = Duration::from_secs(60);

/// Without any change: finds what was missed.
const ANYWAY_EVERY: Duration = Duration::from_secs(60 * 60);

/// Topics of a namespace with policies of their own, read at a time.
const PAGE: usize = 500;

/// Namespaces with topics of this broker that are to be looked through.
#[derive(Default)]
pub(super) struct Namespaces {
    /// Not before the given time.
    waiting: BTreeMap<NamespaceName, Duration>,
    held: Vec<(NamespaceName, BundleRange)>,
    /// Changes of policies that are taken account of, and when all namespaces were put in line last.
    seen: Option<(u64, Duration)>,
    now: Duration,
}

impl Namespaces {
    /// Puts namespaces in line whose bundles have come here, and all of them when policies have changed.
    pub(super) async fn follow(&mut self, service: &BrokerService) -> Result<(), StoreError> {
        self.now = service.clock.now();
        if let Some(cluster) = &service.cluster {
            let held = cluster.held();
            if held != self.held {
                let known: HashSet<_> = std::mem::replace(&mut self.held, held.clone()).into_iter().collect();
                for bundle in held.into_iter().filter(|bundle| !known.contains(bundle)) {
                    self.again(bundle.0, self.now);
                }
                service.unloaded.retain(|topic| service.ownership.is_owned(topic));
            }
        }
        let changes = service.store.policy_changes().count();
        let is_due = self.seen.is_none_or(|(seen, at)| {
            self.now >= at + ANYWAY_EVERY || (seen != changes && self.now >= at + POLICIES_EVERY)
        });
        if is_due {
            for namespace in all(service).await? {
                self.again(namespace, self.now);
            }
            self.seen = Some((changes, self.now));
        }
        Ok(())
    }

    /// The one that has waited longest.
    pub(super) fn next(&mut self) -> Option<NamespaceName> {
        let due = self.waiting.iter().filter(|(_, not_before)| **not_before <= self.now);
        let next = due.min_by_key(|(_, not_before)| **not_before)?.0.clone();
        self.waiting.remove(&next);
        Some(next)
    }

    pub(super) fn again(&mut self, namespace: NamespaceName, not_before: Duration) {
        let known = self.waiting.entry(namespace).or_insert(not_before);
        *known = not_before.min(*known);
    }
}

/// Those in which this broker may have topics.
async fn all(service: &BrokerService) -> Result<Vec<NamespaceName>, StoreError> {
    if let Some(cluster) = &service.cluster {
        let mut held: Vec<NamespaceName> =
            cluster.held().into_iter().map(|(namespace, _)| namespace).collect();
        held.dedup();
        return Ok(held);
    }
    service.store.all_namespaces().await
}

/// The policies that topics of a namespace have of their own: most have none, so they are not asked for one by one.
pub(super) async fn own_policies(
    service: &BrokerService,
    namespace: &NamespaceName,
) -> Result<HashMap<TopicName, Map<String, Value>>, StoreError> {
    let prefix = format!("{TOPIC_POLICIES}/{namespace}/persistent/");
    let (mut own, mut after) = (HashMap::new(), None::<String>);
    loop {
        let page = service.metadata.scan(&prefix, after.as_deref(), PAGE).await?;
        let Some((last, _)) = page.last() else { return Ok(own) };
        after = Some(last.clone());
        for (key, value) in page {
            let topic = decode(&key[prefix.len()..]);
            let topic = topic.and_then(|local| format!("persistent://{namespace}/{local}").parse().ok());
            let Some(topic) = topic else { continue };
            let policies = serde_json::from_slice(&value.bytes)
                .map_err(|error| StoreError::Corrupt { key, reason: error.to_string() })?;
            own.insert(topic, policies);
        }
    }
}
