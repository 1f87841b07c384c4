//! Starts and stops a broker: its listeners, its topics and its background tasks.

#[expect(deprecated, reason = "re-exports deprecated items at their released paths")]
pub use crate::compat::{BrokerService, Connections, peer};
pub use crate::frozen::{Broker, StartError};
