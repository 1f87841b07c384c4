//! Implements the commands that move messages: the client, the load generator and the migrations from other systems.
//!
//! The binary parses their flags and calls this crate.

pub mod client;
pub mod migration;
pub mod perf;
