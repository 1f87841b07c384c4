//! Handles the commands for Pulsar 5's scalable topics.

pub(crate) mod layout;
pub(crate) mod layouts;
pub(crate) mod members;
pub(crate) mod names;
pub(crate) mod scalable_watchers;
pub(crate) mod segments;
