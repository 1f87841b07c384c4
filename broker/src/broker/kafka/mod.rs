//! What Kafka's front and the admin API both need: topics as Kafka's clients know them, and the coordinators of groups.

mod catalog;
mod coordination;
mod purge;

pub(crate) use catalog::{Described, OWN_PROPERTY};
pub(crate) use coordination::{groups_namespace, shard_topic};
pub(crate) use purge::PurgeRequest;

use crate::groups::Coordinators;

/// Empty until a client of Kafka comes.
#[derive(Default)]
pub(crate) struct Kafka {
    catalog: catalog::Catalog,
    live_namespaces: purge::LiveNamespaces,
    pub(crate) coordinators: Coordinators,
}
