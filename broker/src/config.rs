//! What a user tunes of a broker. Defaults are written here and nowhere else.

pub use magnetar_broker_core::config::{BrokerConfig, KafkaConfig, KafkaPort, Membership, TlsPorts};
