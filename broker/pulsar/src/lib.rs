//! Pulsar's binary protocol, server side: one connection is a reader task, a writer task and short-lived request tasks.
//!
//! The service's accept loop calls it for each connection; topics send through its [`outbound`]. It must never know
//! how entries are stored or which consumer gets them: it turns commands into calls of a topic or of the namespace
//! module, and errors into the protocol's own.
//!
//! This crate is internal: its interface may change in any release. `magnetar-broker` re-exports the released paths.

mod auth;
mod compat;
mod connection;
mod discovery;
mod messaging;
pub mod outbound;
mod registration;
mod scalable;
#[cfg(test)]
mod tests;
mod wire;

pub use registration::PulsarProtocol;
