//! The commands with which clients find topics and their brokers.

pub(crate) mod lookup;
pub(crate) mod topic_watchers;
