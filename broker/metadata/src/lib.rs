//! Stores what operators and clients define: tenants, namespaces, policies, schemas, records, users and rules.
//!
//! This crate must never know which broker owns a topic, or that a topic is loaded.

pub mod access;
pub mod cache;
pub mod cancellation;
pub mod config;
pub mod definitions;
pub mod isolation;
pub mod keyed_locks;
pub mod listings;
pub mod namespace;
pub mod outages;
pub mod policies;
pub mod principals;
pub mod records;
pub mod scalable;
pub mod schemas;
pub mod secret_keys;
pub mod sizing;
