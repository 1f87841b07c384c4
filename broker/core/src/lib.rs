//! Implements the protocol-independent parts of a broker: metadata records, bundle ownership, load balancing,
//! access control and deletion.
//!
//! The protocol crates and the admin API share one [`service::BrokerService`]. This crate must never depend
//! on them: it reaches a protocol only through [`protocol::Protocol`], and the other crates above it through [`features`].

pub mod access;
pub mod balance;
pub mod cache;
pub mod calls;
mod cancellation;
pub mod catalog;
pub mod client;
pub mod config;
pub mod coordinator;
pub mod deletion;
pub mod features;
pub mod fitness;
pub mod guards;
pub mod inspection;
pub mod jobs;
pub mod keyed_locks;
pub mod listings;
pub mod loading;
pub mod lookup;
pub mod losses;
pub mod namespace;
pub mod outages;
pub mod ownership;
pub mod policies;
pub mod principals;
pub mod protocol;
pub mod readers;
pub mod records;
pub mod scalable;
pub mod scheduler;
pub mod schemas;
pub mod secret_keys;
pub mod secrets;
pub mod service;
pub mod session;
mod socket;
pub mod storage_quotas;
pub mod transactions;
pub mod unloaded;
