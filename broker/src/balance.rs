//! Which broker is to serve a bundle: pure decisions over what brokers report.

pub use magnetar_broker_core::balance::{
    Action, AutoFailover, BUNDLE_LOAD, Balancer, BrokerRecord, BundleStats, Candidate, FailureDomain,
    InvalidPattern, Isolation, IsolationPolicies, IsolationPolicy, Limits, Listener, Parts, Placement,
    ResourceQuota, Shares, View, apart, bundle_load, rate_of,
};
