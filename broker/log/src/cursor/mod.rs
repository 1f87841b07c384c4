//! Cursors: what a subscription has acknowledged, and how that is made durable.
//!
//! Called by the topic. [`Cursor`] is the state, without IO; [`CursorStore`] writes snapshots of it. It must
//! never know of consumers, dispatch or the wire: positions and bit sets come in, a mark-delete position
//! comes out.

mod batches;
mod codec;
mod error;
mod head;
mod parts;
mod ranges;
mod recovery;
mod snapshot;
mod state;
mod store;

#[cfg(test)]
mod model_tests;
#[cfg(test)]
mod store_tests;

pub use error::CursorError;
pub use ranges::AckedRange;
pub use recovery::TakenOver;
pub use snapshot::Snapshot;
pub use state::{AckOutcome, Cursor};
pub use store::{CursorStore, StoredCursor, Written};

pub use crate::managed_ledger::MarkDelete;
