//! Which broker is to serve a bundle: pure decisions over what brokers report.
//!
//! The ownership of bundles and the leader's task call it. It must never touch the metadata store, a clock or a socket:
//! reports and time go in, decisions come out.

mod anti_affinity;
mod decide;
#[cfg(test)]
mod decide_tests;
mod isolation;
mod load;
mod place;
mod record;
mod shares;

pub use anti_affinity::{FailureDomain, apart};
pub use decide::{Action, Balancer, Limits, View};
pub use isolation::{AutoFailover, InvalidPattern, Isolation, IsolationPolicies, IsolationPolicy};
pub use load::{BUNDLE_LOAD, ResourceQuota, bundle_load, rate_of};
pub use place::{Candidate, Placement};
pub use record::{BrokerRecord, BundleStats, Listener};
pub use shares::{Parts, Shares};
