//! Handles the commands of producers and consumers.

pub(crate) mod consumer;
pub(crate) mod consumer_requests;
pub(crate) mod creating;
pub(crate) mod producer;
pub(crate) mod schema;
pub(crate) mod sessions;
