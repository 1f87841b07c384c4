//! Scalable topics as values and machines: the graph of segments, its record, who reads which segment, and when to split or merge.
//!
//! `controller` acts on them. This module must never know of a store, a clock or another broker.

mod group;
mod layout;
mod record;
mod scaler;
#[cfg(test)]
mod tests;

pub use group::{Assignment, Reading};
pub(crate) use group::{Group, Progress};
pub(crate) use layout::Change;
pub use layout::{Layout, Segment, Step};
pub(crate) use record::Subscriptions;
pub use record::{Properties, Record};
pub(crate) use scaler::Scaler;
