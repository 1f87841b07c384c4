//! Decides which consumer of a subscription receives which entry, for all four subscription types.

pub use magnetar_broker_topic::dispatch::{
    Action, ActiveRule, ConsumerId, ConsumerSpec, Dispatcher, EntryInfo, JoinError, KeyShared, Limits,
    MemberState, Offer, RangeConflict, Routing, STICKY_RANGE, Shared, SingleActive, WaitsFor, Want, key_hash,
};
