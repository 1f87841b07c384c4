//! Does the work that no client waits for: deletions, storage quotas, the upkeep of unloaded topics, and counts of what is stored.
//!
//! The server builds each part from a [`Node`](magnetar_broker_cluster::node::Node) and the few other parts that it uses. This
//! crate must never know a client's session or a protocol.

pub mod bookie_pools;
pub mod deletion;
pub mod idle;
pub mod inventory;
pub mod losses;
pub mod metadata_space;
pub mod object_sweep;
pub mod readers;
pub mod secrets;
pub mod storage_quotas;
pub mod unloaded;
pub mod usage;
