//! Implements Kafka consumer groups: membership, partition assignment and committed offsets.
//!
//! The Kafka protocol handler and the admin API call this module. Groups are spread over the partitions of
//! one compacted topic, and the broker that owns a partition coordinates its groups from memory. This module
//! must never depend on frames, permissions or bundle ownership.

mod assignors;
mod classic;
mod consumer;
mod coordinator;
mod embedded;
mod group;
mod headroom;
mod holds;
mod member;
mod migration;
mod mixed;
mod outbox;
mod pending;
mod purge;
mod racks;
mod records;
mod sharing;
mod table;
#[cfg(test)]
mod tests;
mod topic_names;
mod usage;

use std::fmt;

use magnetar_broker_core::state_topic::StateTopic;
use magnetar_broker_topic::transactions::Participant;
use magnetar_common::topic_name::NamespaceName;

pub(crate) use assignors::{Assignor, Partitions, SubscribedTopic};
pub(crate) use classic::{Join, JoinResponse, SyncRequest};
pub(crate) use consumer::{ConsumerHeartbeat, ResolvedTopics, Subscription};
pub(crate) use coordinator::{Admission, Coordinator, Coordinators, HeartbeatContext};
pub(crate) use group::{CommittedOffset, Description, Partition};
pub(crate) use holds::HOLD_PARTITION;
pub(crate) use member::{MemberDescription, MemberIdentity};
pub(crate) use pending::JoinedTransaction;
pub(crate) use purge::Purge;
pub(crate) use racks::TopicRacks;
pub(crate) use records::{Shown, key_of_no_group, shown_in};
pub(crate) use sharing::{ShareHeartbeat, ShareMember};
pub(crate) use topic_names::{parse_topic, short_topic_name};
pub(crate) use usage::UsageByTopic;

/// The topic that stores the groups of all tenants.
pub(crate) const STATE_TOPIC: StateTopic = StateTopic::KAFKA_GROUPS;

/// The full name of a group. Group ids are scoped to a namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct GroupName {
    pub(crate) namespace: NamespaceName,
    pub(crate) local: String,
}

impl GroupName {
    /// Parses a name of the form `tenant/namespace/local`.
    pub(crate) fn parse(full: &str) -> Option<GroupName> {
        let (tenant, rest) = full.split_once('/')?;
        let (namespace, local) = rest.split_once('/')?;
        Some(GroupName { namespace: NamespaceName::new(tenant, namespace).ok()?, local: local.into() })
    }

    /// Returns the name under which the group takes part in transactions.
    pub(crate) fn participant(&self) -> Participant {
        Participant::Group { protocol: crate::KafkaProtocol::NAME.into(), name: self.to_string() }
    }
}

impl fmt::Display for GroupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.local)
    }
}
