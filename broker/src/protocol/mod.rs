//! Provides the server side of Pulsar's binary protocol. Each connection has a reader task, a writer task and
//! short-lived request tasks.

pub mod outbound;

#[expect(deprecated, reason = "re-exports a deprecated item at its released path")]
pub use crate::compat::serve;
