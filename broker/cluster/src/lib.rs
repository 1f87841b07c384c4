//! Decides which broker owns each bundle, loads the topics that this broker owns, and calls the owners of the others.
//!
//! This crate must never know a client's session or a protocol.

pub mod balance;
pub mod calls;
pub mod catalog;
pub mod connections;
pub mod fitness;
pub mod groups;
pub mod guards;
pub mod jobs;
pub mod loading;
pub mod lookup;
pub mod node;
pub mod ownership;
pub mod rates;
pub mod socket;
