//! Applies the operators' rules for bundle placement: anti-affinity groups and resource quotas.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use magnetar_broker_metadata::isolation::FailureDomain;
use magnetar_broker_metadata::namespace::{NamespaceStore, StoreError};
use magnetar_common::layout;
use magnetar_common::topic_name::NamespaceName;

use super::cluster::Cluster;
use super::table::Bundle;
use crate::balance::{BUNDLE_LOAD, Candidate, ResourceQuota, apart};

/// The data for placing a namespace away from the other namespaces of its anti-affinity group.
pub(super) struct AntiAffinity {
    namespace: NamespaceName,
    group: String,
    domains: BTreeMap<String, FailureDomain>,
    /// The (broker, namespace) pairs of the group's other namespaces, according to the ownership records.
    served: BTreeSet<(String, String)>,
    /// The brokers that already serve this namespace.
    same: HashSet<String>,
}

impl Cluster {
    /// Collects the anti-affinity data for a namespace. Returns `None` if the namespace is in no
    /// anti-affinity group.
    pub(super) async fn anti_affinity(
        &self,
        namespace: &NamespaceName,
    ) -> Result<Option<AntiAffinity>, StoreError> {
        let Some(group) = self.group_of(namespace).await? else { return Ok(None) };
        let domains = NamespaceStore::new(Arc::clone(&self.metadata)).failure_domains(&self.name).await?;
        let served = BTreeSet::new();
        let same = HashSet::new();
        let mut rule = AntiAffinity { namespace: namespace.clone(), group, domains, served, same };
        for (bundle, http_url) in self.owners().await? {
            let Some(other) = namespace_of(&bundle) else { continue };
            let group = match self.group_of(&other).await {
                // A corrupt record of another namespace must not block the placement of this one.
                Err(StoreError::Corrupt { key, reason }) => {
                    tracing::warn!(%key, %reason, "could not read a namespace's anti-affinity group; treating the namespace as \
                         having none");
                    None
                }
                group => group?,
            };
            rule.note(&other, group.as_deref(), http_url.strip_prefix("http://").unwrap_or(&http_url));
        }
        Ok(Some(rule))
    }

    /// Returns a namespace's anti-affinity group. A namespace without a record has none, and brokers can own
    /// bundles of such namespaces.
    async fn group_of(&self, namespace: &NamespaceName) -> Result<Option<String>, StoreError> {
        match self.boundaries().get(namespace).await {
            Ok(cut) => Ok(cut.anti_affinity().map(str::to_owned)),
            Err(StoreError::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Chooses a broker for a bundle, subject to the anti-affinity rule. Recent assignments are counted too,
    /// although no ownership record shows them yet.
    pub(super) fn pick(
        &self,
        bundle: &Bundle,
        load: f64,
        rule: Option<&mut AntiAffinity>,
        candidates: &[Candidate],
    ) -> Option<String> {
        let name = format!("{}/{}", bundle.0, bundle.1);
        let mut placement = self.placement();
        let Some(rule) = rule else { return placement.pick(self.clock.now(), &name, load, candidates) };
        for (bundle, broker) in placement.recent(self.clock.now()).filter(|(bundle, _)| *bundle != name) {
            if let Some(other) = namespace_of(bundle) {
                rule.note(&other, self.boundaries().known_anti_affinity(&other).as_deref(), broker);
            }
        }
        let names: Vec<String> = candidates.iter().map(|candidate| candidate.id.clone()).collect();
        let left = apart(&names, &rule.same, &rule.served, &rule.domains);
        let left: Vec<Candidate> =
            candidates.iter().filter(|candidate| left.contains(&candidate.id)).cloned().collect();
        placement.pick(self.clock.now(), &name, load, &left)
    }

    /// Returns the namespaces of these bundles that are in an anti-affinity group. The load balancer does not
    /// move their bundles.
    pub async fn kept_apart<'a>(
        &self,
        bundles: impl Iterator<Item = &'a String>,
    ) -> Result<HashSet<NamespaceName>, StoreError> {
        let mut namespaces: HashSet<NamespaceName> =
            bundles.filter_map(|bundle| namespace_of(bundle)).collect();
        for namespace in namespaces.clone() {
            if self.group_of(&namespace).await?.is_none() {
                namespaces.remove(&namespace);
            }
        }
        Ok(namespaces)
    }

    /// Returns the load to assume for a bundle before it is measured, based on its resource quota.
    pub(super) async fn expected_load(&self, (namespace, range): &Bundle) -> Result<f64, StoreError> {
        let store = NamespaceStore::new(Arc::clone(&self.metadata));
        for key in [layout::resource_quota(Some((namespace, *range))), layout::resource_quota(None)] {
            if let Some(quota) = store.setting::<ResourceQuota>(&key).await? {
                return Ok(quota.load());
            }
        }
        Ok(BUNDLE_LOAD)
    }
}

impl AntiAffinity {
    fn note(&mut self, other: &NamespaceName, group: Option<&str>, broker: &str) {
        if *other == self.namespace {
            self.same.insert(broker.to_owned());
        } else if group == Some(&self.group) {
            self.served.insert((broker.to_owned(), other.to_string()));
        }
    }
}

/// Parses the namespace from a bundle name of the form `tenant/namespace/range`.
fn namespace_of(bundle: &str) -> Option<NamespaceName> {
    bundle.rsplit_once('/')?.0.parse().ok()
}
