//! Calls the cluster's other brokers on their HTTP ports, for operations that only the owner of a topic or
//! bundle can perform.

pub use magnetar_broker_core::calls::http::{PeerAnswer, PeerClient, Unreachable};
