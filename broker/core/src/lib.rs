//! Implements the protocol-independent parts of a broker: metadata records, bundle ownership, load balancing,
//! access control and deletion.
//!
//! The protocol crates and the admin API share one [`service::BrokerService`]. This crate must never depend
//! on them: it reaches a protocol only through [`protocol::Protocol`].
//!
//! This crate is internal: its interface may change in any release. `magnetar-broker` re-exports the released
//! paths.

pub mod access;
pub mod backup;
pub mod balance;
pub mod calls;
pub mod client;
pub mod config;
pub mod controller;
pub mod coordinator;
pub mod deletion;
pub mod fitness;
pub mod inspection;
pub mod jobs;
pub mod losses;
pub mod namespace;
pub mod protocol;
pub mod records;
pub mod replication;
pub mod scalable;
pub mod scheduler;
pub mod service;
pub mod session;
pub mod transactions;
pub mod unloaded;
