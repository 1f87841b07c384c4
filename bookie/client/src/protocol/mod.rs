//! The replicated ledger as state machines: events in, actions out.
//!
//! Used by the modules one level up, by unit tests and by seeded simulations. No socket, clock, random source
//! or task in here: the same input always gives the same output. (BookKeeper's replication protocol, with the
//! corrections that its TLA+ models led to.)

pub mod fencing;
pub mod hedged;
pub mod quorum;
pub mod record;
pub mod recovery;
pub mod slow_bookies;
pub mod support;
pub mod writer;

#[expect(deprecated, reason = "released paths")]
pub use crate::compat::{batching, read_ahead, recoverer};
