//! Enforces the limit on the number of topics in a namespace.
//!
//! Each partition and each segment counts as one topic. The namespace's own policy counts topics as Pulsar
//! does. The limit of a cluster, a tenant or a resource group also counts objects that a client could
//! otherwise create without bound: topics with the name of a system topic, and names that have schemas or
//! policies but no persistent topic.

use std::collections::HashSet;

use magnetar_broker_topic::policies::RESOURCE_GROUP;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, Op};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName, encode};
use serde_json::Value;

use super::SCHEMAS;
use super::capacity::Growth;
use super::error::StoreError;
use super::internal_topics::is_internal;
use super::policies::Policies;
use super::store::NamespaceStore;
use super::topic_list;
use super::topic_policies::TOPIC_POLICIES;
use crate::scalable::Record;

impl NamespaceStore {
    /// Fails with `Invalid` if `more` additional topics would exceed the namespace's topic limit, the tenant's metadata
    /// quota or the space in etcd.
    #[magnetar_common::boxed]
    pub async fn check_room(&self, namespace: &NamespaceName, more: u32) -> Result<(), StoreError> {
        let policies = self.policies_in_force(namespace).await?.unwrap_or_default();
        self.check_topic_count(namespace, &policies, None, more).await?;
        self.check_capacity(namespace.tenant(), Growth::New, more).await
    }

    /// Works like [`Self::check_room`] for the creation of `topic`. Schemas and policies that are already
    /// stored under its name are not counted separately.
    pub async fn check_topic_limit_for(&self, topic: &TopicName, more: u32) -> Result<(), StoreError> {
        if is_internal(topic) {
            return Ok(());
        }
        let policies = self.policies_in_force(topic.namespace()).await?.unwrap_or_default();
        self.check_topic_limit_under(&policies, topic, more).await
    }

    /// Works like [`Self::check_topic_limit_for`], for a caller that has read the namespace's policies in force.
    #[magnetar_common::boxed]
    pub async fn check_topic_limit_under(
        &self,
        policies: &Policies,
        topic: &TopicName,
        more: u32,
    ) -> Result<(), StoreError> {
        if is_internal(topic) {
            return Ok(());
        }
        self.check_topic_count(topic.namespace(), policies, Some(topic), more).await?;
        self.check_capacity(topic.namespace().tenant(), Growth::New, more).await
    }

    /// Checks the namespace's topic limit before the first schema or policy is stored under a name that has
    /// no persistent topic.
    pub(crate) async fn check_topic_limit_for_name(&self, topic: &TopicName) -> Result<(), StoreError> {
        let policies = self.policies_in_force(topic.namespace()).await?.unwrap_or_default();
        let (_, ceiling) = self.topic_limits(topic.namespace(), &policies).await?;
        if ceiling.is_none() || self.has_persistent_topic(topic).await? {
            return Ok(());
        }
        self.check_topic_limit_under(&policies, topic, 1).await
    }

    /// Returns whether a plain, partitioned or scalable topic uses the schemas of this name.
    pub async fn has_persistent_topic(&self, topic: &TopicName) -> Result<bool, StoreError> {
        let whole = persistent_name(topic);
        for check in is_missing(&whole) {
            if self.records.exists(check.key()).await? {
                return Ok(true);
            }
        }
        // An administrator can create a partition without its partitioned topic.
        Ok(!self.stored_partitions(&whole).await?.is_empty())
    }

    /// Returns the namespace's own topic limit, and the lowest topic limit of its resource groups.
    async fn topic_limits(
        &self,
        namespace: &NamespaceName,
        policies: &Policies,
    ) -> Result<(Option<u64>, Option<u64>), StoreError> {
        let own =
            policies.others.get("max_topics_per_namespace").and_then(Value::as_u64).filter(|max| *max > 0);
        let ceilings = self.ceilings(namespace.tenant(), policies.others.get(RESOURCE_GROUP)).await?;
        Ok((own, ceilings.topics_per_namespace.map(u64::from)))
    }

    async fn check_topic_count(
        &self,
        namespace: &NamespaceName,
        policies: &Policies,
        created: Option<&TopicName>,
        more: u32,
    ) -> Result<(), StoreError> {
        let (own, ceiling) = self.topic_limits(namespace, policies).await?;
        let Some(max) = own.into_iter().chain(ceiling).min() else { return Ok(()) };
        let topics = self.topics(namespace).await?;
        let segments = |Record { layout, .. }: &Record| {
            Some(layout.segments.iter().filter(|segment| !layout.is_legacy(segment)).count() as u64)
        };
        let scalable = self.scan_scalable(Some(namespace), segments).await?;
        // Clients can create topics with the names of Pulsar's system topics, so a ceiling counts those too.
        let is_exempt = if ceiling.is_some() { is_internal } else { topic_list::is_system };
        let regular = topics.iter().filter(|topic| !is_exempt(topic)).count();
        let count = regular as u64 + scalable.values().sum::<u64>();
        let mut reserved = HashSet::new();
        if ceiling.is_some() {
            reserved.extend(self.records.names(&format!("{SCHEMAS}/{namespace}")).await?);
            for domain in [Domain::Persistent, Domain::NonPersistent] {
                reserved.extend(
                    self.records.names(&format!("{TOPIC_POLICIES}/{namespace}/{}", domain.as_str())).await?,
                );
            }
            for topic in topics.iter().chain(scalable.keys()).chain(created) {
                reserved.remove(&encode(topic.whole().local()));
            }
        }
        if count + reserved.len() as u64 + u64::from(more) <= max {
            return Ok(());
        }
        let reserved = match reserved.len() {
            0 => String::new(),
            count => format!(" and {count} names with only schemas or policies,"),
        };
        Err(StoreError::Invalid(format!(
            "namespace {namespace} has {count} topics{reserved} and may have at most {max}; delete some, \
             or raise maxTopicsPerNamespace"
        )))
    }
}

/// Returns the name of the persistent topic that shares its schemas with this one.
pub fn persistent_name(topic: &TopicName) -> TopicName {
    let whole = topic.whole();
    TopicName::new(Domain::Persistent, whole.namespace().clone(), whole.local())
        .expect("the name is valid in any domain")
}

/// Returns transaction checks that pass only if no non-partitioned, partitioned or scalable topic has this
/// name.
pub fn is_missing(topic: &TopicName) -> [Op; 3] {
    let plain = layout::managed_ledger(&topic.managed_ledger_name());
    [plain, layout::partitioned_topic(topic), layout::scalable_topic(topic)]
        .map(|key| Op::Check { key, expect: Expect::Missing })
}
