//! Defines the data types and state machines of scalable topics: the segment graph, its record, the
//! assignment of segments to consumers, and the decisions to split or merge.
//!
//! The `controller` module drives them. This module must never access a store, a clock or another broker.

mod error;
mod group;
mod layout;
mod record;
mod scaler;
#[cfg(test)]
mod tests;

pub use error::LayoutError;
pub use error::RecordTooLarge;
pub use group::{Assignment, Reading};
pub use group::{Group, Progress};
pub use layout::Change;
pub use layout::{Layout, Segment, Step};
pub use record::Subscriptions;
pub use record::{Properties, Record};
pub use scaler::Scaler;
