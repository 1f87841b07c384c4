//! Defines what the members of all group protocols have in common.

use bytes::Bytes;

use super::assignors::{Partitions, SubscribedTopic};
use super::consumer::Subscription;

pub(super) const MEMBERS_MAX: usize = 1_000;

/// The identity that a request claims: member id, instance id and generation.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemberIdentity {
    pub(crate) member: String,
    pub(crate) instance: Option<String>,
    /// The generation or member epoch. Negative for a client that is not a member of the group.
    pub(crate) generation: i32,
}

/// The description of a group member. Has the fields of both the classic and the consumer protocol.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemberDescription {
    pub(crate) id: String,
    pub(crate) instance: Option<String>,
    pub(crate) client_id: String,
    pub(crate) host: String,
    pub(crate) metadata: Bytes,
    pub(crate) assignment: Bytes,
    /// Whether the member uses the classic protocol in a group of the consumer protocol.
    pub(crate) is_classic: bool,
    pub(crate) epoch: i32,
    pub(crate) subscription: Subscription,
    pub(crate) topics: Vec<SubscribedTopic>,
    pub(crate) assigned: Partitions,
    pub(crate) target: Partitions,
}
