//! Implements the protocol-independent parts of a broker: sessions, producers and consumers, coordinators,
//! transactions and maintenance.
//!
//! The protocol crates and the admin API share one [`service::BrokerService`]. This crate must never depend
//! on them: it reaches a protocol only through [`protocol::Protocol`], and the other crates above it through [`features`].

pub mod client;
pub mod coordinator;
pub mod deletion;
pub mod features;
pub mod fitness;
pub mod guards;
pub mod inspection;
pub mod jobs;
pub mod losses;
pub mod protocol;
pub mod readers;
pub mod scheduler;
pub mod secrets;
pub mod service;
pub mod session;
pub mod storage_quotas;
pub mod transactions;
pub mod unloaded;
