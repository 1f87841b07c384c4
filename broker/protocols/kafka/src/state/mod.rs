//! Holds the state that all Kafka connections of a broker share: cached topic descriptions and the group
//! coordinators.

mod backup;
mod catalog;
mod coordination;
mod indexing;
mod purge;
mod usage;

use std::sync::Arc;

pub(crate) use catalog::TopicDescription;
pub(crate) use coordination::{groups_namespace, shard_topic};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::keyed_locks::KeyedLocks;
use magnetar_common::topic_name::NamespaceName;

use crate::groups::Coordinators;

/// The Kafka state of one broker. It stays empty on a cluster that no Kafka client has used.
#[derive(Default)]
pub(crate) struct State {
    catalog: catalog::Catalog,
    live_namespaces: purge::LiveNamespaces,
    pub(crate) coordinators: Coordinators,
    pub(crate) share_queues: crate::share::Queues,
    pub(crate) share_renewals: crate::share::Renewals,
    pub(crate) mirrors: crate::mirror::Mirrors,
    /// A lock per namespace, so that only one request at a time is counted against its topics' limits.
    pub(crate) admissions: KeyedLocks<NamespaceName, ()>,
}

/// The Kafka state paired with its broker. The broker owns the state, so the state itself cannot hold a
/// reference to the broker.
#[derive(Clone)]
pub(crate) struct Kafka {
    pub(crate) service: Arc<BrokerService>,
    pub(crate) state: Arc<State>,
}
