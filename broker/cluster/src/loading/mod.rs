//! Loads topics on demand, holds the loaded ones, and keeps their policies current.
//!
//! The protocol handlers and the admin API get every topic from the [`TopicRegistry`]. This module knows the records and
//! the lookup, and must never know how bundles are assigned.

mod admission;
mod contract;
mod deleting;
mod loader;
mod policy_watch;
mod registry;
mod slots;
#[cfg(test)]
mod tests;

pub use contract::{LoadTopic, PrepareTopic, Purpose};
pub use loader::Loader;
pub use policy_watch::{POLICY_PREFIXES, follow_view, refresh_policies};
pub use policy_watch::{follow_policies, follow_with};
pub use registry::{AutoCreate, TopicRegistry};
