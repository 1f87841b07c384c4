//! Provides entries as values, their conversion between the Pulsar and Kafka formats, compression,
//! schemas, JMS's headers and selectors.
//!
//! The topic crate, the protocol handlers and the admin API call this crate. It must never depend on topics,
//! storage or connections.

pub mod compression;
pub mod contents;
pub mod conversion;
pub mod entry;
pub mod expansion;
pub mod jms;
pub mod keyed;
pub mod marker;
pub mod rest;
pub mod schemas;
pub mod selector;

pub use conversion::Form;
pub use entry::{Entry, Format};
pub use expansion::Expansion;
