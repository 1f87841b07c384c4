//! Implements the ledger replication protocol as sans-IO state machines, which take events and return
//! actions.
//!
//! The crate's I/O layer, unit tests and seeded simulations drive these machines. They use no socket, clock,
//! random source or task, so the same input always produces the same output. The protocol is BookKeeper's,
//! with the corrections that came from its TLA+ models.

pub mod fencing;
pub mod hedged;
pub mod quorum;
pub mod record;
pub mod recovery;
pub mod slow_bookies;
pub mod support;
pub mod writer;
