//! Implements the relay, which connects producers and consumers to topics that other brokers own.
//!
//! The relay is a client of the owner's Pulsar port and logs in with this broker's credentials. It uses only
//! standard commands, so the owner may run any release. The relay must never retry by itself: a broken
//! connection detaches its producers and consumers, and they decide what to resend.

mod connection;
mod consumer;
mod foreign;
mod output;
mod producer;
mod socket;
#[cfg(test)]
mod tests;
mod wire;

use std::collections::HashMap;
use std::sync::Arc;

use magnetar_broker_cluster::calls::http::{PeerClient, TLS_MISMATCH};
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_topic::TopicError;
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;

use self::connection::Connection;
pub(super) use self::consumer::RemoteConsumer;
pub use self::foreign::{ForeignCluster, ForeignProducer};
pub(super) use self::producer::RemoteProducer;
use super::ClientError;
use crate::client::Messaging;

/// Maximum number of per-tenant connections to one broker. Further tenants share a connection.
const TENANT_CONNECTIONS_MAX: usize = 32;

/// The publish budget divided by this number is a relay connection's budget for entries without a receipt.
/// The budget is separate: if two brokers filled their publish budgets with entries for each other, neither
/// could accept the other's entries.
const BUDGET_DIVISOR: usize = 32;

/// The pool of connections to other brokers.
#[derive(Default)]
pub(crate) struct Relay {
    connections: Mutex<HashMap<Lane, Arc<Connection>>>,
}

/// The key of a pooled connection. An owner stops reading a connection whose entries it throttles, so
/// separate connections keep throttling from delaying other tenants and acknowledgements.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Lane {
    address: String,
    /// The tenant, or `None` for the connection that tenants share beyond `TENANT_CONNECTIONS_MAX`.
    tenant: Option<String>,
    traffic: Traffic,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Traffic {
    Producers,
    Consumers,
}

impl Relay {
    /// Returns the lane's connection, which may still be connecting.
    fn connection(&self, peers: &PeerClient, mut lane: Lane, budget_bytes: usize) -> Arc<Connection> {
        let mut connections = self.connections.lock();
        if let Some(connection) = connections.get(&lane).filter(|connection| !connection.is_closed()) {
            return Arc::clone(connection);
        }
        connections.retain(|_, connection| !connection.is_closed());
        if connections.keys().filter(|other| other.address == lane.address).count() >= TENANT_CONNECTIONS_MAX
        {
            lane.tenant = None;
        }
        let open = |lane: &Lane| {
            let connection = Arc::new(Connection::new(lane.address.clone(), budget_bytes));
            tokio::spawn(socket::run(Arc::clone(&connection), peers.clone()));
            connection
        };
        Arc::clone(connections.entry(lane).or_insert_with_key(open))
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        for connection in self.connections.get_mut().values() {
            connection.close(connection.unreachable("this broker is stopping"));
        }
    }
}

fn connection_to(
    messaging: &Messaging,
    owner: &Owner,
    topic: &TopicName,
    traffic: Traffic,
) -> Result<Arc<Connection>, ClientError> {
    let url = if messaging.node.calls.peers.uses_tls() {
        owner.broker_url_tls.as_ref().ok_or_else(|| TopicError::NotAllowed(TLS_MISMATCH.into()))?
    } else {
        &owner.broker_url
    };
    let address = url.split_once("://").map_or(url.as_str(), |(_, address)| address).to_owned();
    let lane = Lane { address, tenant: Some(topic.namespace().tenant().to_owned()), traffic };
    Ok(messaging.relay.connection(
        &messaging.node.calls.peers,
        lane,
        messaging.node.config.publish_buffer_bytes / BUDGET_DIVISOR,
    ))
}
