//! Provides the context of an authenticated Kafka connection: its identity, the resolution of topic and group
//! names, and permission checks.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_core::access::{Denied, Permission, Scope, Subscriptions, audit};
use magnetar_broker_core::namespace::{LoadError, Purpose, recording};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::session::Session;
use magnetar_broker_topic::Handle;
use magnetar_common::net::Link;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use magnetar_proto::kafka::Code;

use super::Front;
use super::refusal::{Refusal, TRY_AGAIN};
use super::state::{Described, groups_namespace};
use crate::groups::{Coordinator, GroupName, parse_topic, spell_topic};

/// Maximum age of a cached topic description. A description that does not have the requested partition is
/// read again regardless of its age.
pub(super) const RECENT: Duration = Duration::from_secs(5);

/// Timeout for loading and indexing a topic. After the timeout, loading continues while the client retries.
const OPEN_PATIENCE: Duration = Duration::from_secs(5);

/// Maximum length of a group id. The key of every stored offset repeats the group id, so Kafka's limit of 32
/// KiB would multiply the size of a commit.
const GROUP_BYTES_MAX: usize = 1_024;

pub(super) struct Context {
    pub(super) front: Arc<Front>,
    pub(super) service: Arc<BrokerService>,
    pub(super) link: Link,
    pub(super) session: Session,
    /// The namespace of this connection's groups, and of topics that it names without a namespace.
    pub(super) namespace: NamespaceName,
}

/// The operation that a request performs on a topic. Determines the required permission.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Use {
    See,
    Produce,
    Consume,
    Administer,
}

impl Use {
    fn permission(self, topic: TopicName) -> Permission {
        match self {
            Use::See => Permission::Lookup(Scope::Topic(topic)),
            Use::Produce => Permission::Produce(Scope::Topic(topic)),
            Use::Consume => Permission::Consume(Scope::Topic(topic), Subscriptions::None),
            Use::Administer => Permission::Administer(topic.namespace().tenant().into()),
        }
    }
}

/// A loaded partition that a connection has permission to use.
pub(super) struct Opened {
    pub(super) topic: TopicName,
    pub(super) handle: Handle,
    /// The value of the policy change counter when the permission was last checked.
    pub(super) checked: u64,
}

impl Context {
    /// Parses a topic name from a request. Accepts a bare name, `tenant/namespace/name`, or a full Pulsar
    /// name.
    pub(super) fn topic(&self, name: &str) -> Result<TopicName, Refusal> {
        parse_topic(&self.namespace, name).map_err(|error| Refusal::new(Code::InvalidTopicException, error))
    }

    /// Returns the shortest name that [`Self::topic`] accepts for the topic.
    pub(super) fn spelled(&self, topic: &TopicName) -> String {
        spell_topic(&self.namespace, topic)
    }

    pub(super) async fn check(&self, permission: Permission, refused: Code) -> Result<(), Refusal> {
        self.session.check(&permission).await.map_err(|denied| match denied {
            Denied::Forbidden { .. } => Refusal::new(refused, denied),
            Denied::Unknown(error) => Refusal::new(TRY_AGAIN, error),
        })
    }

    pub(super) async fn check_topic(&self, topic: &TopicName, to: Use) -> Result<(), Refusal> {
        if matches!(to, Use::Produce | Use::Administer) && *topic.namespace() == groups_namespace() {
            return Err(Refusal::new(Code::InvalidTopicException, "the namespace of this topic is reserved for the brokers; clients cannot produce to it or \
                 administer it"));
        }
        self.check(to.permission(topic.clone()), Code::TopicAuthorizationFailed).await
    }

    /// Returns the description of an existing topic, which may be up to `age_max` old. The permission is
    /// checked first, so that an unauthorized client cannot learn which topics exist.
    pub(super) async fn described(
        &self,
        name: &str,
        to: Use,
        age_max: Duration,
    ) -> Result<Described, Refusal> {
        let topic = self.topic(name)?;
        self.check_topic(&topic, to).await?;
        let described = self.front.kafka.describe(&topic, age_max).await?;
        described.ok_or_else(|| {
            Refusal::new(Code::UnknownTopicOrPartition, format!("topic {topic} does not exist"))
        })
    }

    /// Returns the description of the named topic, and the name of the Pulsar topic that stores its partition
    /// `number`.
    pub(super) async fn partition(
        &self,
        name: &str,
        number: i32,
        to: Use,
    ) -> Result<(Described, TopicName), Refusal> {
        self.partition_within(name, number, to, RECENT).await
    }

    /// Works like [`Self::partition`], but uses a cached description only if it is at most `age_max` old.
    pub(super) async fn partition_within(
        &self,
        name: &str,
        number: i32,
        to: Use,
        age_max: Duration,
    ) -> Result<(Described, TopicName), Refusal> {
        for age_max in [age_max, Duration::ZERO] {
            let described = self.described(name, to, age_max).await?;
            if let Some(partition) = described.partition(number) {
                return Ok((described, partition));
            }
        }
        Err(Code::UnknownTopicOrPartition.into())
    }

    /// Loads a partition that this broker serves, passes it to `enter`, and returns the result of `enter`.
    /// Fails with a retriable error after `OPEN_TIMEOUT`.
    pub(super) async fn open<T, F: Future<Output = Result<T, Refusal>>>(
        &self,
        name: &str,
        number: i32,
        to: Use,
        enter: impl FnOnce(Opened) -> F,
    ) -> Result<T, Refusal> {
        let open = async {
            let checked = self.service.policies.changes().count();
            let (_, topic) = self.partition(name, number, to).await?;
            let purpose = if to == Use::Produce { Purpose::Publish } else { Purpose::Read };
            let handle = self.service.topics.get_or_load_for(&topic, false, purpose).await?;
            self.check_owned(&topic)?;
            enter(Opened { topic, handle, checked }).await
        };
        let late = |_| Refusal::new(TRY_AGAIN, "the partition is still loading; retry the request");
        tokio::time::timeout(OPEN_PATIENCE, open).await.map_err(late)?
    }

    /// Fails unless this broker still owns the partition. A broker whose lease has expired does not know the
    /// partition's current end offset.
    pub(super) fn check_owned(&self, partition: &TopicName) -> Result<(), Refusal> {
        if self.service.ownership.is_owned(partition) {
            Ok(())
        } else {
            Err(LoadError::NotServed(partition.clone()).into())
        }
    }

    /// Checks the permission on an open partition again if policies have changed. Returns whether the
    /// policies have changed.
    pub(super) async fn recheck(&self, opened: &mut Opened, to: Use) -> Result<bool, Refusal> {
        let topic = &opened.topic;
        let rechecked =
            self.session.recheck(&mut opened.checked, || to.permission(topic.without_partition()));
        rechecked.await.map_err(|denied| Refusal::new(Code::TopicAuthorizationFailed, denied))
    }

    /// Validates a group id, checks the caller's permission, and returns the group's full name. A group needs
    /// the same permission as a subscription of that name in its namespace.
    pub(super) async fn group(&self, name: &str) -> Result<GroupName, Refusal> {
        if name.len() > GROUP_BYTES_MAX {
            return Err(Refusal::new(Code::InvalidGroupId, "a group id must not be longer than 1024 bytes"));
        }
        let permission =
            Permission::Consume(Scope::Namespace(self.namespace.clone()), Subscriptions::Named(name.into()));
        let checked = self.check(permission, Code::GroupAuthorizationFailed).await;
        checked.map_err(|refusal| refusal.again_as(Code::CoordinatorNotAvailable))?;
        Ok(GroupName { namespace: self.namespace.clone(), local: name.into() })
    }

    /// Returns the coordinator and the full name of a group. Fails unless this broker coordinates the group.
    pub(super) async fn coordinator(&self, name: &str) -> Result<(Coordinator, GroupName), Refusal> {
        let group = self.group(name).await?;
        let coordinator = self.front.kafka.coordinator(group.shard()).await?;
        let quota = self.service.publish_quota(&self.namespace).await;
        let quota = quota.map_err(|error| Refusal::new(Code::CoordinatorLoadInProgress, error))?;
        Ok((coordinator.charged_to(quota), group))
    }

    /// Works like [`Self::coordinator`], for a request that can create the group. Also checks that the
    /// namespace exists.
    pub(super) async fn coordinator_for_write(
        &self,
        name: &str,
    ) -> Result<(Coordinator, GroupName), Refusal> {
        let (coordinator, group) = self.coordinator(name).await?;
        match self.front.kafka.is_namespace_live(&self.namespace, coordinator.purged_at()).await {
            Ok(true) => Ok((coordinator, group)),
            Ok(false) => Err(Refusal::new(
                Code::GroupAuthorizationFailed,
                format!("namespace {} does not exist or is being deleted", self.namespace),
            )),
            Err(error) => Err(Refusal::new(Code::CoordinatorLoadInProgress, error)),
        }
    }

    /// Runs an administrative change and records its outcome in the audit log.
    pub(super) async fn audited<T>(
        &self,
        request: &str,
        name: &str,
        change: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        let (outcome, written) = recording(change).await;
        let code = outcome.as_ref().map_or_else(|refusal| format!("{:?}", refusal.code), |_| "done".into());
        let name = &name[..name.floor_char_boundary(GROUP_BYTES_MAX)];
        audit::log(
            self.session.caller(),
            &self.link.peer,
            &format!("kafka {request} {name} in {}", self.namespace),
            &code,
            &written,
        );
        outcome.map_err(|refusal| refusal.again_as(Code::RequestTimedOut))
    }
}
