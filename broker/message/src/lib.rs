//! Provides entries as values, their conversion between the Pulsar and Kafka formats, compression,
//! schemas and selectors.
//!
//! The topic crate, the protocol handlers and the admin API call this crate. It must never depend on topics,
//! storage or connections.
//!
//! This crate is internal: its interface may change in any release. `magnetar-broker` re-exports the released
//! paths.

pub mod compression;
pub mod contents;
pub mod conversion;
pub mod entry;
pub mod expansion;
pub mod keyed;
pub mod marker;
pub mod schemas;
pub mod selector;

pub use conversion::Form;
pub use entry::{Entry, Format};
pub use expansion::Expansion;
