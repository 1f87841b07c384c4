//! Starts and stops a broker: its listeners, its topics and its background tasks.
//!
//! `deploy` and tests start a [`Broker`]. This crate must never depend on individual commands or requests;
//! the protocol handlers serve those, using the `BrokerService` that this crate assembles.

mod accept;
mod background;
#[cfg(test)]
mod conformance;
#[cfg(test)]
mod crate_order;
mod http;
mod ports;
mod protocols;
#[cfg(test)]
mod relay_tests;
mod start;
#[cfg(test)]
mod supervisor_tests;
#[cfg(test)]
mod tests;
mod unsupported;
mod wrong_port;

pub use magnetar_broker_amqp::AmqpPorts;
pub use magnetar_broker_kafka::{KafkaConfig, KafkaPort};
pub use magnetar_broker_openwire::OpenWirePorts;
pub use magnetar_broker_rocketmq::{AccessKeys, RocketMqSettings, Timing as RocketMqTiming};
pub use protocols::Protocols;
pub use start::{Broker, StartError, Stores};
