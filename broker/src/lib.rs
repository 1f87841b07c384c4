//! The broker: speaks Pulsar's binary protocol and admin REST and Kafka's protocol, owns topics, and writes them as ledgers.
//!
//! `deploy` starts it as a role, and tests start it in their own process. [`service`] starts and stops the internal crates
//! below this folder. Every other module only re-exports, by name, what was released from them. The broker must never know a
//! bookie's inside (they meet on the wire, through the ledger client) or which metadata store is below it.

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
