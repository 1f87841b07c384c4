//! The state that all Kafka connections of a broker share: topics as Kafka's clients know them, and the coordinators of groups.

mod catalog;
mod coordination;
mod purge;
mod usage;

use std::sync::Arc;

use magnetar_broker_core::service::{BrokerService, KeyedLocks};
use magnetar_common::topic_name::NamespaceName;

pub(crate) use catalog::Described;
pub(crate) use coordination::{groups_namespace, shard_topic};

use crate::groups::Coordinators;

/// The state is empty on a cluster that no Kafka client has used.
#[derive(Default)]
pub(crate) struct State {
    catalog: catalog::Catalog,
    live_namespaces: purge::LiveNamespaces,
    pub(crate) coordinators: Coordinators,
    /// One request of each namespace is counted against its topics' limits at a time.
    pub(crate) admissions: KeyedLocks<NamespaceName, ()>,
}

/// The state together with its broker. The broker owns the state, so the state cannot hold the broker.
#[derive(Clone)]
pub(crate) struct Kafka {
    pub(crate) service: Arc<BrokerService>,
    pub(crate) state: Arc<State>,
}
