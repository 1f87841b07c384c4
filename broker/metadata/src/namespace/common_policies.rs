//! Reads the policies that all topics of a namespace share.

use std::sync::Arc;

use futures::future::{try_join_all, try_join3};
use magnetar_broker_log::managed_ledger::Quorums;
use magnetar_broker_message::schemas::{Rule, Strategy};
use magnetar_broker_topic::policies::{Ceilings, Grants, RESOURCE_GROUP, ResourceGroup, TopicPolicies};
use magnetar_common::layout;
use magnetar_common::topic_name::NamespaceName;
use magnetar_ledger::placement::Isolation;
use serde_json::{Map, Value};

use super::SYSTEM_TENANT;
use super::error::StoreError;
use super::policies::BY_CLUSTER;
use super::pools::{Placement, PoolChoice};
use super::store::NamespaceStore;

/// The policies that all topics of a namespace share.
pub struct CommonPolicies {
    policies: Map<String, Value>,
    pub placement: Placement,
    pub resource_groups: Vec<ResourceGroup>,
    pub ceilings: Ceilings,
    /// The broker's default quorums, if they exceed the cap on replicas.
    wide_default: Option<Quorums>,
    pub grants: Arc<Grants>,
    /// The clusters that the namespace's tenant may use.
    pub allowed_clusters: Vec<String>,
}

impl CommonPolicies {
    /// Returns the effective policies of a topic whose topic-level policies are `own`.
    pub fn with(&self, own: &Map<String, Value>) -> TopicPolicies {
        let asked = TopicPolicies::new(&self.policies, own);
        self.ceilings.cap(TopicPolicies {
            quorums: asked.quorums.or(self.wide_default),
            isolation: Isolation { servers: self.placement.bookies.clone() },
            resource_groups: self.resource_groups.clone(),
            ..asked
        })
    }

    /// Returns whether the namespace has a record without the flag `deleted`.
    pub(crate) fn is_live(&self) -> bool {
        self.policies.get("deleted") == Some(&Value::Bool(false))
    }

    pub fn clusters(&self) -> Vec<String> {
        let clusters = self.policies.get("replication_clusters").and_then(Value::as_array);
        clusters.into_iter().flatten().filter_map(|name| name.as_str().map(str::to_owned)).collect()
    }

    pub fn property(&self, key: &str) -> Option<&str> {
        self.policies.get("properties")?.get(key)?.as_str()
    }

    /// Returns the rule for new schemas of a topic whose topic-level policies are `own`.
    pub fn schema_rule(&self, own: &Map<String, Value>) -> Rule {
        let find = |name: &str| own.get(name).or_else(|| self.policies.get(name));
        let text = |name: &str| find(name).and_then(Value::as_str).filter(|text| *text != "UNDEFINED");
        let flag = |name: &str| find(name).and_then(Value::as_bool);
        let older = || text("schema_auto_update_compatibility_strategy");
        let strategy = text("schema_compatibility_strategy").or_else(older);
        Rule {
            strategy: strategy.map_or_else(Strategy::default, Strategy::parse),
            auto_update: flag("is_allow_auto_update_schema").unwrap_or(true),
            enforced: flag("schema_validation_enforced").unwrap_or(false),
        }
    }
}

impl NamespaceStore {
    /// Reads the namespace's shared policies from the metadata store.
    #[magnetar_common::boxed]
    pub async fn common_policies(&self, namespace: &NamespaceName) -> Result<CommonPolicies, StoreError> {
        let (tenant, policies, group) = try_join3(
            self.tenant(namespace.tenant()),
            self.policies_in_force(namespace),
            self.bookie_affinity(namespace),
        )
        .await?;
        let tenant = tenant.unwrap_or_default();
        let own_pools = match &policies {
            Some(policies) => PoolChoice::of_record(&layout::namespace(namespace), &policies.others)?,
            None => PoolChoice::default(),
        };
        let tenant_pools = PoolChoice::of_record(&layout::tenant(namespace.tenant()), &tenant.others)?;
        let mut policies = match policies {
            Some(policies) => as_object(serde_json::to_value(policies)),
            None => Map::new(),
        };
        select_cluster_values(&mut policies, self.own_cluster());
        let isolation = group.unwrap_or_default().groups();
        let placement = Placement::new(&own_pools.inheriting(&tenant_pools), &isolation);
        let groups = self.resource_groups(namespace.tenant(), policies.get(RESOURCE_GROUP)).await?;
        let ceilings = Ceilings::new(groups.iter().map(|(_, record)| record));
        let wide_default = self.default_quorums.filter(|quorums| ceilings.cap_quorums(*quorums) != *quorums);
        let resource_groups =
            groups.into_iter().map(|(name, record)| ResourceGroup::new(name, &record)).collect();
        let grants = Arc::new(Grants::new(&policies, tenant.admin_roles));
        let allowed_clusters = tenant.allowed_clusters;
        Ok(CommonPolicies {
            policies,
            placement,
            resource_groups,
            ceilings,
            wide_default,
            grants,
            allowed_clusters,
        })
    }

    /// Returns the upper limits that resource groups impose on a tenant, or on one of its namespaces that has
    /// joined the group `joined`.
    pub async fn ceilings(&self, tenant: &str, joined: Option<&Value>) -> Result<Ceilings, StoreError> {
        Ok(Ceilings::new(self.resource_groups(tenant, joined).await?.iter().map(|(_, record)| record)))
    }

    /// Returns the resource groups that exist among `cluster:NAME`, `tenant:NAME` and the group that a
    /// namespace has joined. The cluster's limits are meant for users, so they do not apply to the system
    /// tenant.
    #[magnetar_common::boxed]
    async fn resource_groups(
        &self,
        tenant: &str,
        joined: Option<&Value>,
    ) -> Result<Vec<(String, Value)>, StoreError> {
        let mut chain = vec![format!("tenant:{tenant}")];
        if tenant != SYSTEM_TENANT {
            chain.push(self.cluster_group());
        }
        let existing = self.resource_group_names().await?;
        let names = existing
            .iter()
            .filter(|name| chain.contains(name) || joined.is_some_and(|joined| joined == *name));
        let names: Vec<String> = names.cloned().collect();
        let read = |name: String| async move {
            let record: Option<Value> = self.setting(&layout::resource_group(&name)).await?;
            Ok::<_, StoreError>(record.map(|record| (name, record)))
        };
        Ok(try_join_all(names.into_iter().map(read)).await?.into_iter().flatten().collect())
    }

    /// Returns the name of the resource group that holds this cluster's limits.
    pub fn cluster_group(&self) -> String {
        format!("cluster:{}", self.own_cluster().unwrap_or_default())
    }

    /// Returns the names of all resource groups. The list is cached until the next policy change, because
    /// every new topic needs it and it is usually empty.
    async fn resource_group_names(&self) -> Result<Arc<[String]>, StoreError> {
        let cached = || self.group_names.lock();
        let changes = self.policy_changes().count();
        if let Some((_, names)) = cached().clone().filter(|(at, _)| *at == changes) {
            return Ok(names);
        }
        let names: Arc<[String]> = self.settings(layout::RESOURCE_GROUPS).await?.into();
        *cached() = Some((changes, Arc::clone(&names)));
        Ok(names)
    }
}

/// Returns the fields of a JSON object, or an empty map for anything else.
fn as_object(value: serde_json::Result<Value>) -> Map<String, Value> {
    match value {
        Ok(Value::Object(object)) => object,
        _ => Map::new(),
    }
}

/// Replaces each per-cluster property with the value for `cluster`, which is the form that topic-level
/// policies use. Without a cluster name, the first value is used.
fn select_cluster_values(policies: &mut Map<String, Value>, cluster: Option<&str>) {
    for name in BY_CLUSTER {
        let Some(Value::Object(values)) = policies.get_mut(name) else { continue };
        let own = match cluster {
            Some(cluster) => values.remove(cluster),
            None => std::mem::take(values).into_iter().next().map(|(_, value)| value),
        };
        policies.insert(name.to_owned(), own.unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn per_cluster_policies_resolve_to_the_value_of_this_cluster() {
        let record = json!({"topicDispatchRate": {"eu": {"a": 1}, "us": {"a": 2}}, "other": {"eu": 1}});
        let of = |cluster| {
            let mut policies = record.as_object().cloned().expect("an object");
            select_cluster_values(&mut policies, cluster);
            assert_eq!(policies["other"], record["other"]);
            policies.remove("topicDispatchRate")
        };
        assert_eq!(of(Some("us")), Some(json!({"a": 2})));
        assert_eq!(of(Some("asia")), Some(Value::Null));
        assert_eq!(of(None), Some(json!({"a": 1})));
    }
}
