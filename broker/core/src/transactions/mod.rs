//! Coordinates the transactions of all protocols.
//!
//! The coordinators share one state topic. A coordinator lists the participants of each transaction, makes its
//! outcome durable, and then repeats the outcome to every participant until each has confirmed it. The protocol
//! handlers call a coordinator of their own broker through [`Local`]; topics, groups and the admin API reach any
//! coordinator through [`call`]. This module must never write to the metadata store for a transaction, and must
//! never depend on a protocol's requests.

mod assignments;
mod branch;
mod branches;
mod completion;
mod description;
mod local;
mod outcomes;
mod producers;
mod records;
mod routing;
mod table;
#[cfg(test)]
mod tests;
mod timeout_limit;

use std::sync::{Arc, Weak};

use magnetar_broker_cluster::groups::GroupStores;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_topic::transactions::{TransactionError, TransactionId};
use magnetar_common::runtime::chained;
use magnetar_common::topic_name::TopicName;

use crate::coordinator::Coordinator;

pub use self::assignments::assignments;
pub use self::branch::{Actor, Branch, BranchName, BranchSize, BranchState, Member, Sends, Step};
pub use self::description::{Description, Overview, ProducerDescription, tenant_of};
pub use self::local::Local;
pub use self::producers::{Origin, Protocol};
pub(crate) use self::routing::forget_namespace;
pub use self::routing::{
    PEER, PeerRequest, Request, Response, call, call_all, call_for_name, join, overviews, overviews_of,
    serve_peer, status, topic_stats,
};
use magnetar_common::shutdown::Signal;

use self::table::Table;
use crate::coordinator::Coordinators;
use crate::state_topic::StateTopic;

pub const STATE_TOPIC: StateTopic = StateTopic::TRANSACTIONS;

/// The entry in the `protocols` of a broker's record with which the broker announces that it knows transactions.
pub const ANNOUNCEMENT: (&str, &str) = ("magnetar.transactions", "1");

/// The coordinators of one broker.
pub struct Transactions {
    node: Arc<Node>,
    groups: GroupStores,
    coordinators: Coordinators<Table>,
    assignments: assignments::Cache,
}

impl Transactions {
    pub fn new(node: &Arc<Node>, groups: GroupStores) -> Arc<Self> {
        Arc::new_cyclic(|own: &Weak<Self>| {
            let own = own.clone();
            let complete = move |coordinator: &Coordinator<Table>| {
                if let Some(transactions) = own.upgrade() {
                    tokio::spawn(chained(completion::run(transactions, coordinator.clone())));
                }
            };
            let coordinators = Coordinators::with_helpers(STATE_TOPIC, complete);
            Transactions { node: Arc::clone(node), groups, coordinators, assignments: Default::default() }
        })
    }

    /// Returns the number of coordinators as this broker knows it. To reach all of them, use [`StateTopic::read_count`].
    pub fn count(&self) -> u32 {
        self.coordinators.count()
    }

    /// Returns the number of the coordinator of a named producer or an XA branch.
    #[magnetar_common::boxed]
    pub async fn locate(&self, name: &str) -> Result<u32, TransactionError> {
        Ok(self.coordinators.locate(&self.node, name).await?)
    }

    /// Returns whether a coordinator of this broker serves a name, for another broker's [`Self::locate`].
    #[magnetar_common::boxed]
    pub async fn serves(&self, shard: u32, name: String) -> Result<bool, TransactionError> {
        Ok(self.coordinators.serves(&self.node, shard, name).await?)
    }

    /// Checks the number of a coordinator, which a client may have made up.
    async fn existing_shard(&self, coordinator: u64) -> Result<u32, TransactionError> {
        let shard = u32::try_from(coordinator).map_err(|_| TransactionError::NotFound)?;
        let exists = self.coordinators.has_shard(&self.node, shard).await.map_err(routing::unavailable)?;
        if exists { Ok(shard) } else { Err(TransactionError::NotFound) }
    }
}

/// Starts each coordinator when this broker acquires its bundle, so that transactions time out and complete without
/// a request. Returns when `stop` is signalled.
pub async fn run(transactions: Arc<Transactions>, stop: Signal) {
    transactions.coordinators.keep_running(&transactions.node, &stop).await;
}

/// Has a broker assigned to the coordinator of a transaction, which then completes the transaction or lets it time out.
/// A coordinator whose broker has crashed may otherwise stay stopped until a producer needs it.
pub async fn wake_coordinator(node: &Node, id: TransactionId) {
    if let Ok(shard) = u32::try_from(id.coordinator) {
        node.calls.serving(&STATE_TOPIC.shard_topic(shard)).await;
    }
}

/// Returns whether the name is that of the state topic, or of one of its partitions.
pub fn is_state_topic(topic: &TopicName) -> bool {
    STATE_TOPIC.contains(topic)
}

/// Fails while the cluster has a broker that does not know transactions. It would deliver aborted messages.
pub fn check_cluster(node: &Node) -> Result<(), TransactionError> {
    let Some(cluster) = &node.cluster else { return Ok(()) };
    match cluster.directory().now().values().find(|broker| !broker.protocols.contains_key(ANNOUNCEMENT.0)) {
        Some(broker) => Err(TransactionError::NotAllowed(format!(
            "broker {} ({}) does not support transactions and would deliver aborted messages; upgrade or remove it",
            broker.broker_id, broker.broker_version_string
        ))),
        None => Ok(()),
    }
}
