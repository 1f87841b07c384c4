//! Defines the broker's configuration. Each default value is defined only with these types.

pub use magnetar_broker_core::config::{BrokerConfig, KafkaConfig, KafkaPort, Membership, TlsPorts};
