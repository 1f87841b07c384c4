//! An admitted connection: who it is, what its names mean, and what it may do.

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

/// How old a topic's description may be, unless it lacks what is asked for.
pub(super) const RECENT: Duration = Duration::from_secs(5);

/// For a topic to be loaded and indexed, which goes on while the client asks again.
const OPEN_PATIENCE: Duration = Duration::from_secs(5);

/// The key of every stored offset repeats the group id, so Kafka's 32 KiB would multiply the size of a commit.
const GROUP_BYTES_MAX: usize = 1_024;

pub(super) struct Context {
    pub(super) front: Arc<Front>,
    pub(super) service: Arc<BrokerService>,
    pub(super) link: Link,
    pub(super) session: Session,
    /// Of its groups, and of the topics that it names without one.
    pub(super) namespace: NamespaceName,
}

/// What is to be done with a topic.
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

/// A partition that a connection may use, and has in memory.
pub(super) struct Opened {
    pub(super) topic: TopicName,
    pub(super) handle: Handle,
    /// The count of policy changes at which the right was checked.
    pub(super) checked: u64,
}

impl Context {
    /// Accepts a bare name, `tenant/namespace/name`, or a full Pulsar name.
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
            return Err(Refusal::new(Code::InvalidTopicException, "this namespace is for brokers alone"));
        }
        self.check(to.permission(topic.clone()), Code::TopicAuthorizationFailed).await
    }

    /// A topic that exists, as it was at most `age_max` ago. The right comes first: a stranger learns nothing of what there is.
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

    /// A topic that has this partition, and the topic that holds the partition.
    pub(super) async fn partition(
        &self,
        name: &str,
        number: i32,
        to: Use,
    ) -> Result<(Described, TopicName), Refusal> {
        self.partition_within(name, number, to, RECENT).await
    }

    /// Like [`Self::partition`], from a description that is at most `age_max` old.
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

    /// Loads a partition that this broker serves, and has `enter` make of it what the caller keeps.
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
        let late = |_| Refusal::new(TRY_AGAIN, "the partition is still being opened; try again");
        tokio::time::timeout(OPEN_PATIENCE, open).await.map_err(late)?
    }

    /// A broker whose lease has ended does not know where a partition ends.
    pub(super) fn check_owned(&self, partition: &TopicName) -> Result<(), Refusal> {
        if self.service.ownership.is_owned(partition) {
            Ok(())
        } else {
            Err(LoadError::NotServed(partition.clone()).into())
        }
    }

    /// Checks the permission on an open partition again if policies have changed, and returns whether they have.
    pub(super) async fn recheck(&self, opened: &mut Opened, to: Use) -> Result<bool, Refusal> {
        let topic = &opened.topic;
        let rechecked =
            self.session.recheck(&mut opened.checked, || to.permission(topic.without_partition()));
        rechecked.await.map_err(|denied| Refusal::new(Code::TopicAuthorizationFailed, denied))
    }

    /// A group is to its namespace what a subscription of that name is.
    pub(super) async fn group(&self, name: &str) -> Result<GroupName, Refusal> {
        if name.len() > GROUP_BYTES_MAX {
            return Err(Refusal::new(Code::InvalidGroupId, "a group id has at most 1024 bytes"));
        }
        let permission =
            Permission::Consume(Scope::Namespace(self.namespace.clone()), Subscriptions::Named(name.into()));
        let checked = self.check(permission, Code::GroupAuthorizationFailed).await;
        checked.map_err(|refusal| refusal.again_as(Code::CoordinatorNotAvailable))?;
        Ok(GroupName { namespace: self.namespace.clone(), local: name.into() })
    }

    /// Of a group that this broker coordinates.
    pub(super) async fn coordinator(&self, name: &str) -> Result<(Coordinator, GroupName), Refusal> {
        let group = self.group(name).await?;
        let coordinator = self.front.kafka.coordinator(group.shard()).await?;
        let quota = self.service.publish_quota(&self.namespace).await;
        let quota = quota.map_err(|error| Refusal::new(Code::CoordinatorLoadInProgress, error))?;
        Ok((coordinator.charged_to(quota), group))
    }

    /// Like [`Self::coordinator`], for a request that can create the group. The namespace must exist.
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

    /// Makes an administrator's change, with a line in the audit log.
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
