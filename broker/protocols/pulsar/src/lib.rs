//! Implements the server side of Pulsar's binary protocol. Each connection has a reader task, a writer task
//! and short-lived request tasks.
//!
//! The broker's accept loop calls this crate for each connection, and topics send to clients through
//! [`outbound`]. The crate turns commands into calls to topics and to the namespace module, and errors into
//! protocol errors. It must never depend on how entries are stored or on which consumer receives them.

mod auth;
mod connection;
mod discovery;
mod messaging;
pub mod outbound;
mod registration;
mod scalable;
#[cfg(test)]
mod tests;
mod transactions;
mod wire;

pub use registration::PulsarProtocol;
pub use wire::server_errors::ToServerError;
pub use wire::values::{access_mode, subscription_type};
