//! Implements the broker, which serves the Pulsar protocol, the admin REST API and the Kafka protocol, owns
//! topics, and stores them in ledgers.
//!
//! `deploy` starts the broker as a role, and tests start it in their own process. [`service`] starts and
//! stops the internal crates below this folder. Every other module only re-exports, by name, the released
//! items of those crates. The broker must never depend on a bookie's internals (it reaches bookies only over
//! the network, through the ledger client) or on a particular metadata store.

pub mod access;
pub mod admin;
pub mod balance;
pub mod broker;
pub mod browse;
mod compat;
pub mod config;
pub mod cursor;
pub mod dispatch;
pub mod managed_ledger;
pub mod metrics;
pub mod namespace;
pub mod policies;
pub mod protocol;
pub mod schemas;
pub mod service;
pub mod survey;
pub mod topic;

#[cfg(test)]
mod crate_order;
