//! Translates Kafka's share groups (KIP-932) to the delivery engine of the topics.
//!
//! A share group is the Shared subscription of its name on each partition. An acquisition lock is a lease with a deadline, and
//! accepting, releasing and rejecting are its settlements. This module must never decide which record comes next, count
//! deliveries or store progress.

mod fetching;
mod leases;
mod membership;
mod offsets;
mod queue;
mod renewal;
mod settings;

pub(crate) use fetching::ShareSessions;
pub(crate) use offsets::serve_peer;
pub(crate) use queue::Queues;
pub(crate) use renewal::Renewals;
pub(crate) use settings::{ShareGroup, record_type};

/// The name and the level of the feature with which a cluster announces share groups.
pub(crate) const FEATURE: (&str, i16) = ("share.version", 1);
