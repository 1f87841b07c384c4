//! The storage of one topic: its managed ledger and its cursors.
//!
//! The topic crate calls it. It must never know what an entry means, or who produces and consumes it.
//!
//! This crate is internal: its interface may change in any release. `magnetar-broker` re-exports the released paths.

pub mod cursor;
pub mod managed_ledger;
pub mod trouble;
