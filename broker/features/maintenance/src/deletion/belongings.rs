//! Lists and deletes everything that topics, namespaces and tenants own besides their logs, subscriptions and
//! own records.
//!
//! A feature that stores anything under the name of a topic, a namespace or a tenant adds a variant to
//! [`Belonging`], unless it is a declared record. The exhaustive matches then force a decision for each kind of deletion.

use magnetar_broker_cluster::groups::Deleted;
use magnetar_broker_metadata::namespace::{
    Mode, SCHEMAS, StoreError, TOPIC_POLICIES, TOPIC_RECORDS, Target, topic_policies_key, topic_record_key,
};
use magnetar_broker_metadata::records::Area;
use magnetar_broker_metadata::schemas::schemas_key;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, Op};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};

use super::Deletions;
use crate::storage_quotas::namespace_quota_key;

#[derive(Clone, Copy, Debug)]
enum Belonging {
    /// Consumer groups that a protocol stores itself, and their committed offsets.
    Groups,
    /// Permissions that were granted on individual topics.
    Grants,
    Schemas,
    /// Topic-level policies, which include Kafka's topic settings and topic id.
    TopicPolicies,
    /// The record of a topic's role and readers.
    TopicRecords,
    /// The records of protocols, such as AMQP's exchanges, queues and bindings.
    Records(Area),
    /// The records that hold partition counts.
    PartitionedTopics,
    /// The load that operators expect of a namespace's bundles.
    ResourceQuotas,
    /// The resource groups that hold a tenant's limits and a namespace's storage quota.
    Limits,
}

impl Belonging {
    fn all() -> impl Iterator<Item = Belonging> {
        let first = [Belonging::Groups, Belonging::Grants, Belonging::Schemas, Belonging::TopicPolicies];
        let last = [
            Belonging::TopicRecords,
            Belonging::PartitionedTopics,
            Belonging::ResourceQuotas,
            Belonging::Limits,
        ];
        first.into_iter().chain(Area::ALL.map(Belonging::Records)).chain(last)
    }

    /// Returns the metadata key under which the records are stored as `<tenant>/<namespace>/…`, if they are
    /// stored that way.
    fn root(self) -> Option<&'static str> {
        match self {
            Belonging::Schemas => Some(SCHEMAS),
            Belonging::TopicPolicies => Some(TOPIC_POLICIES),
            Belonging::TopicRecords => Some(TOPIC_RECORDS),
            Belonging::Records(area) => Some(area.root()),
            Belonging::PartitionedTopics => Some(layout::PARTITIONED_TOPICS),
            Belonging::ResourceQuotas => Some(layout::RESOURCE_QUOTAS),
            Belonging::Groups | Belonging::Grants | Belonging::Limits => None,
        }
    }
}

impl Deletions {
    /// Deletes everything that the target owns. `fence` is a metadata check that fails once the target can be
    /// recreated, so a late call cannot delete a successor's data.
    pub async fn remove_belongings(&self, target: &Target, mode: Mode, fence: &Op) -> Result<(), StoreError> {
        for belonging in Belonging::all() {
            match target {
                Target::Topic(topic) => self.remove_of_topic(belonging, topic, mode, fence).await?,
                Target::Namespace(namespace) => self.remove_of_namespace(belonging, namespace, fence).await?,
                Target::Tenant(tenant) => self.remove_of_tenant(belonging, tenant, fence).await?,
            }
        }
        Ok(())
    }

    /// Prepares the creation of a namespace by deleting the data that an earlier namespace of the same name
    /// left behind. Older releases left bundles, policies, schemas and groups, and a request that raced with
    /// a deletion can leave a record too.
    #[magnetar_common::boxed]
    pub async fn remove_leftovers(&self, namespace: &NamespaceName) -> Result<(), StoreError> {
        let target = Target::Namespace(namespace.clone());
        if self.node.store.namespace(namespace).await?.is_some() {
            let is_marked = self.node.store.mark_of(&target).await?.is_some();
            return Err(if is_marked {
                target.being_deleted()
            } else {
                StoreError::Exists(target.to_string())
            });
        }
        let is_missing = Op::Check { key: target.record_key(), expect: Expect::Missing };
        self.node.store.remove(&layout::local_policies(namespace), &is_missing).await?;
        self.remove_belongings(&target, Mode::Forced, &is_missing).await
    }

    async fn remove_of_topic(
        &self,
        belonging: Belonging,
        topic: &TopicName,
        mode: Mode,
        fence: &Op,
    ) -> Result<(), StoreError> {
        match belonging {
            Belonging::Groups if topic.domain() == Domain::NonPersistent => Ok(()),
            Belonging::Groups => {
                self.node.store.check(fence).await?;
                self.forget_groups(Deleted::Topic(topic)).await
            }
            Belonging::Grants if mode == Mode::Inactive => Ok(()),
            Belonging::Grants => self.node.store.remove_grants(topic, fence).await,
            // A partition shares its schemas and policies with the rest of its topic.
            Belonging::Schemas | Belonging::TopicPolicies | Belonging::TopicRecords
                if topic.partition().is_some() =>
            {
                Ok(())
            }
            // The persistent topic of the same name shares the schemas, and its stored messages need them.
            Belonging::Schemas if topic.domain() == Domain::NonPersistent => Ok(()),
            Belonging::Schemas => self.node.store.remove_below(&schemas_key(topic), fence).await,
            Belonging::TopicPolicies => self.node.store.remove(&topic_policies_key(topic), fence).await,
            Belonging::TopicRecords if topic.domain() == Domain::NonPersistent => Ok(()),
            Belonging::TopicRecords => self.node.store.remove(&topic_record_key(topic), fence).await,
            Belonging::Records(Area::Routing) if topic.domain() == Domain::Persistent => {
                for key in self.node.store.destination_keys(topic).await? {
                    self.node.store.remove(&key, fence).await?;
                    self.node.store.remove_parts(&key, fence).await?;
                }
                Ok(())
            }
            // The partitioned topic's record is removed together with the mark.
            Belonging::PartitionedTopics => Ok(()),
            Belonging::Records(_) | Belonging::ResourceQuotas | Belonging::Limits => Ok(()),
        }
    }

    async fn remove_of_namespace(
        &self,
        belonging: Belonging,
        namespace: &NamespaceName,
        fence: &Op,
    ) -> Result<(), StoreError> {
        match belonging {
            Belonging::Groups => {
                self.node.store.check(fence).await?;
                self.dependents.forget_transactions(namespace).await?;
                self.forget_groups(Deleted::Namespace(namespace)).await
            }
            Belonging::Schemas
            | Belonging::TopicPolicies
            | Belonging::TopicRecords
            | Belonging::Records(_)
            | Belonging::PartitionedTopics
            | Belonging::ResourceQuotas => self.remove_records(belonging, namespace.as_str(), fence).await,
            // Grants are part of the namespace's record.
            Belonging::Grants => Ok(()),
            Belonging::Limits => self.node.store.remove(&namespace_quota_key(namespace), fence).await,
        }
    }

    /// Deletes one kind of data that a tenant owns. Its namespaces are already deleted, so any records under
    /// its name are leftovers of earlier deletions.
    async fn remove_of_tenant(
        &self,
        belonging: Belonging,
        tenant: &str,
        fence: &Op,
    ) -> Result<(), StoreError> {
        match belonging {
            Belonging::Limits => {
                self.node.store.remove(&layout::resource_group(&format!("tenant:{tenant}")), fence).await
            }
            Belonging::Schemas
            | Belonging::TopicPolicies
            | Belonging::TopicRecords
            | Belonging::Records(_)
            | Belonging::PartitionedTopics
            | Belonging::ResourceQuotas => self.remove_records(belonging, tenant, fence).await,
            Belonging::Groups | Belonging::Grants => Ok(()),
        }
    }

    async fn forget_groups(&self, deleted: Deleted<'_>) -> Result<(), StoreError> {
        for (_, groups) in self.groups.all() {
            groups.forget(deleted).await?;
        }
        Ok(())
    }

    async fn remove_records(&self, belonging: Belonging, owner: &str, fence: &Op) -> Result<(), StoreError> {
        let root = belonging.root().expect("the caller names a kind of record that has a root");
        self.node.store.remove_below(&format!("{root}/{owner}"), fence).await
    }
}
