//! The broker: speaks Pulsar's binary protocol and admin REST and Kafka's protocol, owns topics, and writes them as ledgers.
//!
//! `deploy` starts it as a role, tests start it in-process. It must never know of a bookie's inside (they meet on the
//! wire, through the ledger client) nor which metadata store is below it.

pub mod access;
pub mod admin;
pub mod balance;
pub mod broker;
pub mod browse;
pub mod config;
mod console;
pub mod cursor;
pub mod dispatch;
mod groups;
pub mod managed_ledger;
pub mod metrics;
pub mod namespace;
pub mod policies;
pub mod protocol;
mod scalable;
pub mod schemas;
pub mod service;
pub mod survey;
pub mod topic;
mod trouble;

#[cfg(test)]
mod module_order;
