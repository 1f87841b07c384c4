//! The other brokers of the cluster, called at their HTTP ports: for what only the owner of a topic or of a bundle can do.

pub use magnetar_broker_core::service::peers::{PeerAnswer, PeerClient, Unreachable};
