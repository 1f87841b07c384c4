//! Handles the commands that clients use to find topics and their brokers.

pub(crate) mod lookup;
pub(crate) mod topic_watchers;
