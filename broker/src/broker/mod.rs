//! What a broker serves from: records, policies, topics, and the way to the other brokers of its cluster.

pub mod peers;

pub use magnetar_broker_core::service::{BrokerService, Connection, Connections};
pub use magnetar_broker_core::unloaded::Unloaded;
