//! Provides the context of an authenticated Kafka connection: its identity, the resolution of topic and group
//! names, and permission checks.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::loading::Purpose;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::session::{Session, Unsent};
use magnetar_broker_core::transactions::{Origin, is_state_topic};
pub(super) use magnetar_broker_metadata::access::rules::Operation;
use magnetar_broker_metadata::access::{Denied, Object, Permission, audit};
use magnetar_broker_metadata::namespace::internal_topics::is_internal;
use magnetar_broker_metadata::namespace::{LoadError, recording};
use magnetar_broker_topic::Handle;
use magnetar_common::net::Link;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use magnetar_proto_kafka::Code;

use super::KafkaHandler;
use super::error::{KafkaError, RETRIABLE};
use super::offsets_view::{self, is_view};
use super::state::{TopicDescription, groups_namespace};
use crate::groups::{Coordinator, GroupName, STATE_TOPIC, parse_topic, short_topic_name};

/// Maximum age of a cached topic description. A description that does not have the requested partition is
/// read again regardless of its age.
pub(super) const DESCRIPTION_AGE_MAX: Duration = Duration::from_secs(5);

/// Timeout for loading and indexing a topic. After the timeout, loading continues while the client retries.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum length of a group id. The key of every stored offset repeats the group id, so Kafka's limit of 32
/// KiB would multiply the size of a commit.
pub(super) const GROUP_BYTES_MAX: usize = 1_024;

pub(super) struct Context {
    pub(super) handler: Arc<KafkaHandler>,
    pub(super) service: Arc<BrokerService>,
    pub(super) link: Link,
    pub(super) origin: Origin,
    pub(super) session: Session,
    /// The charge for the response that is being written.
    pub(super) unsent: Unsent,
    /// The namespace of this connection's groups, and of topics that it names without a namespace.
    pub(super) namespace: NamespaceName,
}

/// A loaded partition that a connection has permission to use.
pub(super) struct OpenPartition {
    pub(super) topic: TopicName,
    /// The view of commits through which the client reads the partition, which is then a shard of all tenants' groups.
    pub(super) view: Option<TopicName>,
    pub(super) handle: Handle,
    /// The value of the policy change counter when the permission was last checked.
    pub(super) checked: u64,
}

impl Context {
    /// Parses a topic name from a request. Accepts a bare name, `tenant/namespace/name`, or a full Pulsar
    /// name.
    pub(super) fn topic(&self, name: &str) -> Result<TopicName, KafkaError> {
        parse_topic(&self.namespace, name)
            .map_err(|error| KafkaError::new(Code::InvalidTopicException, error))
    }

    /// Returns the shortest name that [`Self::topic`] accepts for the topic.
    pub(super) fn short_name(&self, topic: &TopicName) -> String {
        short_topic_name(&self.namespace, topic)
    }

    pub(super) async fn check(&self, permission: Permission, refused: Code) -> Result<(), KafkaError> {
        self.session.check_again(&permission).await.map_err(|denied| match denied {
            Denied::Forbidden { .. } => KafkaError::new(refused, denied),
            Denied::Unknown(error) => KafkaError::new(RETRIABLE, error),
        })
    }

    pub(super) async fn check_topic(
        &self,
        topic: &TopicName,
        operation: Operation,
    ) -> Result<(), KafkaError> {
        let is_change =
            !matches!(operation, Operation::Describe | Operation::DescribeConfigs | Operation::Read);
        if is_change && is_view(topic) {
            return Err(offsets_view::refusal());
        }
        if is_change && (*topic.namespace() == groups_namespace() || is_state_topic(topic)) {
            return Err(KafkaError::new(
                Code::InvalidTopicException,
                "this topic or its namespace is reserved for the brokers; clients cannot produce to it or \
                 administer it",
            ));
        }
        self.check(Object::Topic(topic.clone()).permission(operation), Code::TopicAuthorizationFailed).await
    }

    /// Returns whether the client may create or delete every topic of a topic's namespace, which Kafka calls the cluster.
    pub(super) async fn allows_for_all(
        &self,
        topic: &TopicName,
        operation: Operation,
    ) -> Result<bool, KafkaError> {
        let is_reserved = is_internal(topic)
            || is_view(topic)
            || *topic.namespace() == groups_namespace()
            || is_state_topic(topic);
        Ok(!is_reserved && self.allows(Object::Namespace(topic.namespace().clone()), operation).await?)
    }

    /// Returns whether the client may perform an operation. Unlike [`Self::check`], this does not count as a refusal.
    pub(super) async fn allows(&self, object: Object, operation: Operation) -> Result<bool, KafkaError> {
        let permission = object.permission(operation);
        let allowed = self.service.access.allows(self.session.caller(), &permission).await;
        allowed.map_err(|error| KafkaError::new(RETRIABLE, error))
    }

    /// Returns whether the client has any permission in the connection's namespace, and counts it for that tenant if so.
    pub(super) async fn may_enter(&self) -> Result<bool, KafkaError> {
        match self.check(Permission::Enter(self.namespace.clone()), Code::ClusterAuthorizationFailed).await {
            Err(error) if error.code == Code::ClusterAuthorizationFailed => Ok(false),
            checked => checked.map(|()| true),
        }
    }

    /// Returns the connection's namespace, which stands for Kafka's cluster.
    pub(super) fn cluster(&self) -> Object {
        Object::Namespace(self.namespace.clone())
    }

    pub(super) async fn check_cluster(&self, operation: Operation) -> Result<(), KafkaError> {
        self.check(self.cluster().permission(operation), Code::ClusterAuthorizationFailed).await
    }

    /// Returns the description of an existing topic, which may be up to `age_max` old. The permission is
    /// checked first, so that an unauthorized client cannot learn which topics exist.
    pub(super) async fn described(
        &self,
        name: &str,
        operation: Operation,
        age_max: Duration,
    ) -> Result<TopicDescription, KafkaError> {
        let topic = self.topic(name)?;
        self.check_topic(&topic, operation).await?;
        self.existing(&topic, age_max).await
    }

    /// Works like [`Self::described`], without checking a permission.
    pub(super) async fn existing(
        &self,
        topic: &TopicName,
        age_max: Duration,
    ) -> Result<TopicDescription, KafkaError> {
        if is_view(topic) {
            self.prepare_view(topic).await?;
        }
        let described = self.handler.kafka.describe(topic, age_max).await?;
        described.ok_or_else(|| {
            KafkaError::new(Code::UnknownTopicOrPartition, format!("topic {topic} does not exist"))
        })
    }

    /// Lets a monitor read the view of commits before any group exists.
    #[magnetar_common::boxed]
    async fn prepare_view(&self, view: &TopicName) -> Result<(), KafkaError> {
        let kafka = &self.handler.kafka;
        if !kafka.is_namespace_live(view.namespace(), Duration::ZERO).await? {
            return Err(Code::UnknownTopicOrPartition.into());
        }
        Ok(kafka.prepare_state_topic(STATE_TOPIC).await?)
    }

    /// Returns the description of the named topic, and the name of the Pulsar topic that stores its partition
    /// `number`.
    pub(super) async fn partition(
        &self,
        name: &str,
        number: i32,
        operation: Operation,
    ) -> Result<(TopicDescription, TopicName), KafkaError> {
        self.partition_within(name, number, operation, DESCRIPTION_AGE_MAX).await
    }

    /// Works like [`Self::partition`], but uses a cached description only if it is at most `age_max` old.
    pub(super) async fn partition_within(
        &self,
        name: &str,
        number: i32,
        operation: Operation,
        age_max: Duration,
    ) -> Result<(TopicDescription, TopicName), KafkaError> {
        for age_max in [age_max, Duration::ZERO] {
            let described = self.described(name, operation, age_max).await?;
            if let Some(partition) = described.partition(number) {
                return Ok((described, partition));
            }
        }
        Err(Code::UnknownTopicOrPartition.into())
    }

    /// Loads a partition that this broker serves, passes it to `enter`, and returns the result of `enter`.
    /// Fails with a retriable error after `OPEN_TIMEOUT`.
    pub(super) async fn open<T, F: Future<Output = Result<T, KafkaError>>>(
        &self,
        name: &str,
        number: i32,
        operation: Operation,
        enter: impl FnOnce(OpenPartition) -> F,
    ) -> Result<T, KafkaError> {
        let unless_view = |opened: OpenPartition| async {
            if opened.view.is_some() { Err(offsets_view::refusal()) } else { enter(opened).await }
        };
        self.open_to_read(name, number, operation, unless_view).await
    }

    /// Works like [`Self::open`], and also opens the view of commits. The caller must pass its entries through a
    /// [`ViewReader`](offsets_view::ViewReader).
    pub(super) async fn open_to_read<T, F: Future<Output = Result<T, KafkaError>>>(
        &self,
        name: &str,
        number: i32,
        operation: Operation,
        enter: impl FnOnce(OpenPartition) -> F,
    ) -> Result<T, KafkaError> {
        let open = async {
            // The first use checks the permission again, because outdated grants may allow it here.
            let checked = self.service.policies.changes().count().wrapping_sub(1);
            let (described, partition) = self.partition(name, number, operation).await?;
            let topic = described.source_of(number).unwrap_or(partition);
            let view = Some(described.name).filter(is_view);
            let purpose = if operation == Operation::Write { Purpose::Publish } else { Purpose::Read };
            let handle = self.service.topics.get_or_load_for(&topic, false, purpose).await?;
            self.check_owned(&topic)?;
            enter(OpenPartition { topic, view, handle, checked }).await
        };
        let late = |_| KafkaError::new(RETRIABLE, "the partition is still loading; retry the request");
        tokio::time::timeout(OPEN_TIMEOUT, open).await.map_err(late)?
    }

    /// Fails unless this broker still owns the partition. A broker whose lease has expired does not know the
    /// partition's current end offset.
    pub(super) fn check_owned(&self, partition: &TopicName) -> Result<(), KafkaError> {
        if self.service.ownership.is_owned(partition) {
            Ok(())
        } else {
            Err(LoadError::NotServed(partition.clone()).into())
        }
    }

    /// Checks the permission on an open partition again if policies have changed. Returns whether the
    /// policies have changed.
    pub(super) async fn recheck(
        &self,
        opened: &mut OpenPartition,
        operation: Operation,
    ) -> Result<bool, KafkaError> {
        let topic = opened.view.as_ref().unwrap_or(&opened.topic);
        let permission = || Object::Topic(topic.without_partition()).permission(operation);
        let rechecked = self.session.recheck(&mut opened.checked, permission);
        rechecked.await.map_err(|denied| KafkaError::new(Code::TopicAuthorizationFailed, denied))
    }

    /// Validates a group id, checks the caller's permission, and returns the group's full name.
    pub(super) async fn group(&self, name: &str, operation: Operation) -> Result<GroupName, KafkaError> {
        if name.len() > GROUP_BYTES_MAX {
            return Err(KafkaError::new(
                Code::InvalidGroupId,
                "a group id must not be longer than 1024 bytes",
            ));
        }
        let permission = Object::Group(self.namespace.clone(), name.into()).permission(operation);
        let checked = self.check(permission, Code::GroupAuthorizationFailed).await;
        checked.map_err(|error| error.with_retriable_code(Code::CoordinatorNotAvailable))?;
        Ok(GroupName { namespace: self.namespace.clone(), local: name.into() })
    }

    /// Returns the coordinator and the full name of a group. Fails unless this broker coordinates the group.
    pub(super) async fn coordinator(
        &self,
        name: &str,
        operation: Operation,
    ) -> Result<(Coordinator, GroupName), KafkaError> {
        let group = self.group(name, operation).await?;
        Ok((self.handler.kafka.charged_coordinator(&group).await?, group))
    }

    /// Works like [`Self::coordinator`], for a request that can create the group. Also checks that the
    /// namespace exists.
    pub(super) async fn coordinator_for_write(
        &self,
        name: &str,
    ) -> Result<(Coordinator, GroupName), KafkaError> {
        let group = self.group(name, Operation::Read).await?;
        Ok((self.handler.kafka.coordinator_for_write(&group).await?, group))
    }

    /// Runs an administrative change and records its outcome in the audit log.
    pub(super) async fn audited<T>(
        &self,
        request: &str,
        name: &str,
        change: impl Future<Output = Result<T, KafkaError>>,
    ) -> Result<T, KafkaError> {
        let (outcome, written) = recording(change).await;
        let code = outcome.as_ref().map_or_else(|error| format!("{:?}", error.code), |_| "done".into());
        let name = &name[..name.floor_char_boundary(GROUP_BYTES_MAX)];
        audit::log(
            self.session.caller(),
            &self.link.peer,
            &format!("kafka {request} {name} in {}", self.namespace),
            &code,
            &written,
        );
        outcome.map_err(|error| error.with_retriable_code(Code::RequestTimedOut))
    }
}
