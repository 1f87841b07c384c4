//! Kafka's consumer groups: who is a member, who reads which partition, and how far each has come.
//!
//! Called by Kafka's front and the admin API. Groups are spread over the partitions of one compacted topic; the broker that owns a
//! partition coordinates its groups, from memory. It must never know of frames, of rights, or of which broker owns what.

mod assignors;
mod classic;
mod consumer;
mod coordinator;
mod embedded;
mod group;
mod headroom;
mod migration;
mod mixed;
mod outbox;
mod purge;
mod records;
mod table;
#[cfg(test)]
mod tests;
mod topic_names;
mod usage;

use std::fmt;

use magnetar_broker_core::coordinator::StateTopic;
use magnetar_common::topic_name::NamespaceName;

pub(crate) use assignors::{Assignor, Partitions, Subscribed};
pub(crate) use classic::{Join, Joined, SyncRequest};
pub(crate) use consumer::{Beat, ResolvedTopics, Subscription};
pub(crate) use coordinator::{Admission, Coordinator, Coordinators, HeartbeatContext};
pub(crate) use group::{Committed, Description, MemberDescription, Partition, Who};
pub(crate) use purge::Purge;
pub(crate) use topic_names::{parse_topic, spell_topic};
pub(crate) use usage::UsageByTopic;

/// The topic that stores the groups of all tenants.
pub(crate) const STATE_TOPIC: StateTopic =
    StateTopic { namespace: "kafka", name: "__consumer_offsets", shards: SHARDS };

pub(crate) const SHARDS: u32 = 16;

/// Each namespace has groups of its own.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct GroupName {
    pub(crate) namespace: NamespaceName,
    pub(crate) local: String,
}

impl GroupName {
    /// Of `tenant/namespace/local`.
    pub(crate) fn parse(full: &str) -> Option<GroupName> {
        let (tenant, rest) = full.split_once('/')?;
        let (namespace, local) = rest.split_once('/')?;
        Some(GroupName { namespace: NamespaceName::new(tenant, namespace).ok()?, local: local.into() })
    }

    pub(crate) fn shard(&self) -> u32 {
        STATE_TOPIC.shard_of(&self.to_string())
    }
}

impl fmt::Display for GroupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.local)
    }
}
