//! Decides whether a topic may be loaded or created, and whether it is created with partitions.
//!
//! A decision is returned as [`Conditions`], which the transaction that opens the topic checks again. A topic
//! is therefore never created in a namespace, or as a partition of a topic, whose deletion began after the
//! decision.

use futures::future::join3;
use magnetar_broker_log::managed_ledger::Conditions;
use magnetar_broker_metadata::namespace::is_of_rocketmq_group;
use magnetar_broker_metadata::namespace::{
    LoadError, PartitionedTopicMetadata, Policies, SYSTEM_TENANT, StoreError, Target,
};
use magnetar_broker_topic::accounts;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, Op};
use magnetar_common::topic_name::{Domain, Form, TopicName};

use super::TopicRegistry;

/// The name suffixes of clients' dead-letter and retry topics, which are always auto-created without
/// partitions.
const UNPARTITIONED_SUFFIXES: [&str; 2] = ["-DLQ", "-RETRY"];

/// The reason for a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Intent {
    /// A client uses a topic that must exist.
    Use,
    /// A client uses a topic, which is created if the namespace allows auto-creation.
    UseOrCreate,
    /// An administrator creates a topic that must not exist.
    Create,
    /// A partition that must not exist is created for a partitioned topic, which must exist.
    AddPartition,
    /// A scalable topic's controller uses or creates a segment, which its record may not list yet.
    Control,
}

impl Intent {
    /// Returns whether the load fails if the topic already exists.
    pub(super) fn is_creation(self) -> bool {
        matches!(self, Intent::Create | Intent::AddPartition)
    }
}

/// Returns the conditions for loading a topic that is known to exist.
pub(super) fn existing(topic: &TopicName) -> Conditions {
    // The deletion of a namespace closes the loaded topics, and then relies on the others staying closed.
    let targets = [Target::Topic(topic.clone()), Target::Namespace(topic.namespace().clone())];
    Conditions { to_open: targets.iter().map(Target::is_unmarked).collect(), to_create: None }
}

impl TopicRegistry {
    /// Returns the partition count to report to clients, which is 0 for a non-partitioned topic. With
    /// `create`, a missing topic is created here if the namespace auto-creates partitioned topics.
    #[magnetar_common::boxed]
    pub async fn partitions_for_use(&self, topic: &TopicName, create: bool) -> Result<u32, LoadError> {
        let (policies, _) = self.policies(topic).await?;
        if topic.form() == Form::Scalable {
            self.store.check_regular(topic).await?;
        }
        if topic.partition().is_some() || topic.form() == Form::Segment {
            return Ok(0);
        }
        if let Some(record) = self.store.partitions(topic).await? {
            if record.deleted {
                return Err(LoadError::NotFound(topic.clone()));
            }
            return Ok(record.partitions);
        }
        if self.get(topic).is_some() || self.store.topic_exists(topic).await? {
            return Ok(0);
        }
        if !(create && self.may_create(&policies)) {
            return Err(LoadError::NotFound(topic.clone()));
        }
        let is_always_plain = UNPARTITIONED_SUFFIXES.iter().any(|suffix| topic.local().ends_with(suffix))
            || is_of_rocketmq_group(topic);
        match partitions_at_creation(&policies) {
            partitions if partitions > 0 && !is_always_plain => {
                self.create_partitions(topic, partitions).await
            }
            _ => Ok(0),
        }
    }

    /// Returns the number of partitions with which the topic would be auto-created (0 for a non-partitioned
    /// topic), or `None` if the namespace does not allow auto-creation.
    pub async fn first_use(&self, topic: &TopicName) -> Result<Option<u32>, LoadError> {
        let (policies, _) = self.policies(topic).await?;
        Ok(self.may_create(&policies).then(|| partitions_at_creation(&policies)))
    }

    pub(super) async fn admit(&self, topic: &TopicName, intent: Intent) -> Result<Conditions, LoadError> {
        let to_create = if topic.form() == Form::Regular && intent != Intent::Control {
            self.admit_regular(topic, intent).await?
        } else {
            self.admit_scalable(topic, intent).await?
        };
        Ok(Conditions { to_create, ..existing(topic) })
    }

    /// Works like [`Self::admit_regular`] for a name that belongs to a scalable topic.
    async fn admit_scalable(&self, topic: &TopicName, intent: Intent) -> Result<Option<Vec<Op>>, LoadError> {
        let (_, namespace_unchanged) = self.policies(topic).await?;
        let to_create = match (intent, topic.form()) {
            (Intent::Control, _) => Some(Vec::new()),
            (Intent::Use | Intent::UseOrCreate, Form::Segment) => self.admit_segment(topic).await?,
            _ => {
                self.store.check_regular(topic).await?;
                None
            }
        };
        Ok(to_create.map(|checks| [checks, vec![namespace_unchanged]].concat()))
    }

    /// Returns the checks under which the topic may be created, or `None` if it may only be opened.
    async fn admit_regular(&self, topic: &TopicName, intent: Intent) -> Result<Option<Vec<Op>>, LoadError> {
        let whole = topic.without_partition();
        let key = layout::partitioned_topic(&whole);
        let (namespace, found, exists) = join3(
            self.policies(topic),
            self.store.records.read::<PartitionedTopicMetadata>(&key),
            self.store.topic_exists(topic),
        )
        .await;
        let (policies, namespace_unchanged) = namespace?;
        let found = found?;
        let exists = exists?;
        let expect = found.as_ref().map_or(Expect::Missing, |(_, version)| Expect::Version(*version));
        let mut checks = vec![Op::Check { key, expect }, namespace_unchanged];
        let record = found.map(|(record, _)| record);
        if record.as_ref().map_or(intent == Intent::AddPartition, |record| record.deleted) {
            return Err(LoadError::NotFound(topic.clone()));
        }
        let partitions = record.map(|record| record.partitions);
        let is_partitioned = partitions.is_some() && topic.partition().is_none();
        let is_counted = topic.partition().zip(partitions).is_some_and(|(number, count)| number < count);

        if intent.is_creation() {
            if is_partitioned || exists {
                return Err(StoreError::Exists(format!("topic {topic}")).into());
            }
        } else if is_counted {
            // A partition is created by its first use.
            if !exists {
                self.check_memory_for(topic)?;
                self.store.check_addition_to(topic).await?;
            }
            return Ok(Some(checks));
        } else if is_partitioned {
            return Err(LoadError::Partitioned(whole));
        } else if let Some(partitions) = partitions {
            // A partition that is being added gets its subscriptions before the record counts it.
            if intent == Intent::Use && exists {
                return Ok(None);
            }
            return Err(LoadError::NoSuchPartition { topic: whole, partitions });
        } else if exists {
            return Ok(None);
        }

        self.store.check_regular(topic).await?;
        // Partitions are never auto-created. Clients of a deleted partitioned topic still ask for them, and
        // recreated partitions would accept messages that no consumer of the topic reads.
        let is_auto_created =
            intent == Intent::UseOrCreate && topic.partition().is_none() && self.may_create(&policies);
        if !intent.is_creation() && !is_auto_created {
            return Err(LoadError::NotFound(topic.clone()));
        }
        self.check_memory_for(topic)?;
        // Non-persistent topics do not count against the namespace's limit, and they never collide with scalable ones.
        if topic.domain() == Domain::Persistent {
            checks.push(Op::Check { key: layout::scalable_topic(topic), expect: Expect::Missing });
            if is_counted {
                self.store.check_addition_to(topic).await?;
            } else {
                self.store.check_topic_limit_under(&policies, topic, 1).await?;
            }
        }
        Ok(Some(checks))
    }

    /// Fails if the tenant's loaded topics leave no memory for a new one. A topic that exists is always loaded.
    fn check_memory_for(&self, topic: &TopicName) -> Result<(), StoreError> {
        let tenant = topic.namespace().tenant();
        let Some(accounts) = self.loader.accounts().filter(|_| tenant != SYSTEM_TENANT) else {
            return Ok(());
        };
        let fits = accounts.of_tenant(tenant).check_memory(accounts::Purpose::Topics, 0);
        fits.map_err(|refused| StoreError::Invalid(format!("topic {topic} cannot be created: {refused}")))
    }

    /// Returns the checks under which a segment may be created, or `None` if it may only be opened. An active
    /// segment is created on first use. A sealed one must not be, because it would accept messages again.
    async fn admit_segment(&self, name: &TopicName) -> Result<Option<Vec<Op>>, LoadError> {
        let not_found = || LoadError::NotFound(name.clone());
        let found = self.store.scalable(name).await?.filter(|(record, _)| !record.deleted);
        let (record, version) = found.ok_or_else(not_found)?;
        let segment = name.segment().and_then(|id| record.layout.get(id));
        let segment =
            segment.filter(|segment| record.layout.name_of(name, segment) == *name).ok_or_else(not_found)?;
        if segment.is_active() {
            return Ok(Some(vec![Op::Check {
                key: layout::scalable_topic(name),
                expect: Expect::Version(version),
            }]));
        }
        if self.store.topic_exists(name).await? { Ok(None) } else { Err(not_found()) }
    }

    /// Returns the effective policies of the topic's namespace, and a transaction check that its record is
    /// unchanged.
    async fn policies(&self, topic: &TopicName) -> Result<(Policies, Op), LoadError> {
        let namespace = topic.namespace();
        let found = self.store.versioned_policies_in_force(namespace).await?;
        let (policies, version) = found
            .filter(|(policies, _)| !policies.deleted)
            .ok_or_else(|| LoadError::UnknownNamespace(namespace.clone()))?;
        Ok((policies, Op::Check { key: layout::namespace(namespace), expect: Expect::Version(version) }))
    }

    /// Returns whether the namespace lets a client create this topic by using it.
    #[magnetar_common::boxed]
    pub async fn allows_auto_creation(&self, topic: &TopicName) -> Result<bool, LoadError> {
        let (policies, _) = self.policies(topic).await?;
        Ok(self.may_create(&policies))
    }

    fn may_create(&self, policies: &Policies) -> bool {
        let allowed = policies.auto_topic_creation.as_ref().map(|rule| rule.allow_auto_topic_creation);
        allowed.unwrap_or(self.auto_create.topics)
    }

    async fn create_partitions(&self, topic: &TopicName, partitions: u32) -> Result<u32, LoadError> {
        let record = PartitionedTopicMetadata { partitions, ..PartitionedTopicMetadata::default() };
        match self.store.create_partitioned(topic, &record, self.auto_create.partitions_max).await {
            Ok(()) => Ok(partitions),
            // Another request created the topic first.
            Err(StoreError::Exists(_)) => {
                Ok(self.store.partitions(topic).await?.map_or(0, |record| record.partitions))
            }
            Err(other) => Err(other.into()),
        }
    }
}

/// Returns the number of partitions of an auto-created topic, or 0 for a plain one.
fn partitions_at_creation(policies: &Policies) -> u32 {
    match &policies.auto_topic_creation {
        Some(rule) if rule.topic_type.as_deref() == Some("partitioned") => {
            rule.default_num_partitions.unwrap_or(1)
        }
        _ => 0,
    }
}
