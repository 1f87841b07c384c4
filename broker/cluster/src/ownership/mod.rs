//! Determines which broker serves each bundle, and coordinates bundle ownership across a cluster.
//!
//! The protocol handlers and the admin API consult this module for every lookup and before every topic load.
//! Two brokers may both believe that they own a bundle. No message is lost then, because the broker that opens
//! a topic fences its ledgers. Ownership decides only which of two overlapping loads may be served.

mod boundaries;
mod claim;
mod cluster;
mod directory;
mod handover;
mod leader;
mod loads;
mod locate;
mod peers;
mod placement_rules;
mod pools;
mod probe;
mod record;
mod release;
mod report;
mod session;
mod shared_calls;
#[cfg(test)]
mod slow_store;
mod split;
mod stepping_aside;
mod table;
#[cfg(test)]
mod tests;

pub use boundaries::{Boundaries, VersionedBundles};
pub use cluster::{Cluster, ClusterSettings};
pub use directory::{Brokers, Directory};
pub use handover::HandOver;
pub use peers::Peers;
pub use release::BundleError;
pub use split::SplitAt;
