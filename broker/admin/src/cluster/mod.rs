//! Serves the operations on the whole cluster, its brokers and its bookies.

pub(crate) mod backups;
mod bookie_pools;
pub(crate) mod bookies;
pub(crate) mod broker_pools;
pub(crate) mod broker_stats;
pub(crate) mod brokers;
pub(crate) mod clusters;
pub(crate) mod connections;
pub(crate) mod coordinators;
pub(crate) mod dynamic_configuration;
pub(crate) mod failure_domains;
pub(crate) mod fitness;
pub(crate) mod health;
pub(crate) mod isolation;
pub mod members;
pub mod pools;
pub(crate) mod replicas;
pub(crate) mod resource_quotas;
pub(crate) mod secrets;
pub mod setup;
pub mod sizing;
pub mod upgrade;
