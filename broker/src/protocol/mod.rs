//! Pulsar's binary protocol, server side: one connection is a reader task, a writer task and short-lived request tasks.
//!
//! The service's accept loop calls it for each connection; topics send through its [`outbound`]. It must never know
//! how entries are stored or which consumer gets them: it turns commands into calls of a topic or of the namespace
//! module, and errors into the protocol's own. Kafka's protocol is in `kafka`.

mod client;
mod commands;
mod connection;
mod consumer;
mod consumer_requests;
mod context;
mod creating;
mod errors;
pub(crate) mod frames;
mod guard;
mod handshake;
pub(crate) mod kafka;
mod keepalive;
mod layout;
mod layouts;
mod liveness;
mod lookup;
mod members;
mod names;
mod open_requests;
pub mod outbound;
mod permissions;
mod producer;
mod refusal;
mod registration;
mod renewal;
mod scalable_watchers;
mod schema;
mod segments;
mod sessions;
mod slow_clients;
#[cfg(test)]
mod tests;
mod topic_watchers;
mod values;
mod writer;

pub(crate) use registration::PulsarProtocol;
