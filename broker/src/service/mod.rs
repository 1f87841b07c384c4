//! Starts and stops a broker: listeners, topics over ledgers, and the tasks that look after them.
//!
//! `deploy` and tests start a [`Broker`]. It must never know of single commands or requests: the fronts work on the
//! [`BrokerService`] that it puts together.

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
mod tests;
mod wrong_port;

pub use start::{Broker, StartError};

#[expect(deprecated, reason = "released paths")]
pub use crate::compat::{BrokerService, Connections, peer};
