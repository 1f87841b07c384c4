//! Defines the broker's configuration. Each default value is defined only with these types.

pub use magnetar_broker_core::config::{Membership, TlsPorts};
pub use magnetar_broker_server::{KafkaConfig, KafkaPort};

pub use crate::frozen::BrokerConfig;
