//! Pulsar's binary protocol, server side: one connection is a reader task, a writer task and short-lived request tasks.

pub mod outbound;

#[expect(deprecated, reason = "released paths")]
pub use crate::compat::serve;
