//! Provides the state that a broker serves requests from: metadata, policies, topics, and the client for the
//! cluster's other brokers.

pub mod peers;

pub use magnetar_broker_core::service::{Connection, Connections};
pub use magnetar_broker_core::unloaded::Unloaded;

pub use crate::frozen::BrokerService;
