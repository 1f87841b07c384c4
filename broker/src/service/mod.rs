//! Starts and stops a broker: its listeners, its topics and its background tasks.
//!
//! `deploy` and tests start a [`Broker`]. This module must never depend on individual commands or requests;
//! the protocol handlers serve those, using the [`BrokerService`] that this module assembles.

mod accept;
#[cfg(test)]
mod conformance;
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
mod wrong_port;

#[doc(hidden)]
pub use magnetar_broker_amqp::AmqpPorts;
#[doc(hidden)]
pub use magnetar_broker_rocketmq::{AccessKeys, RocketMqSettings};
pub use start::{Additions, Broker, StartError};

#[expect(deprecated, reason = "re-exports deprecated items at their released paths")]
pub use crate::compat::{BrokerService, Connections, peer};
