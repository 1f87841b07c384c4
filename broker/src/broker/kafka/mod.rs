//! What Kafka's front and the admin API both need: topics as Kafka's clients know them, and the coordinators of groups.

mod catalog;
mod coordination;

pub(crate) use catalog::{Described, OWN_PROPERTY};
pub(crate) use coordination::{groups_namespace, shard_topic};

use crate::groups::Coordinators;

/// Empty until a client of Kafka comes.
#[derive(Default)]
pub(crate) struct Kafka {
    catalog: catalog::Catalog,
    pub(crate) coordinators: Coordinators,
}
