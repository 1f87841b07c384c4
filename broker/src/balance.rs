//! Decides which broker should serve each bundle, based on the load that brokers report. No IO.

pub use magnetar_broker_core::balance::{
    Action, AutoFailover, BUNDLE_LOAD, Balancer, BrokerRecord, BundleStats, Candidate, FailureDomain,
    InvalidPattern, Isolation, IsolationPolicies, IsolationPolicy, Limits, Listener, Parts, Placement,
    ResourceQuota, Shares, View, apart, bundle_load, rate_of,
};
