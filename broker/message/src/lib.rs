//! Messages as values: entries, their conversion between the protocols' formats, compression and schemas.
//!
//! The topic crate, the protocols and the admin API call it. It must never know of topics, storage or connections.
//!
//! This crate is internal: its interface may change in any release. `magnetar-broker` re-exports the released paths.

pub mod compression;
pub mod contents;
pub mod conversion;
pub mod entry;
pub mod expansion;
pub mod keyed;
pub mod schemas;

pub use conversion::Form;
pub use entry::{Entry, Format};
pub use expansion::Expansion;
