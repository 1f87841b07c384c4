//! Implements a schema registry with the API of Confluent's, one for each namespace.
//!
//! The admin API passes requests below [`PREFIX`] to this crate, and asks it for the codecs of records. Subjects and schemas
//! are records of their namespace, so any broker serves them. This crate must never depend on a topic or a wire protocol.

mod api;
mod candidate;
mod error;
mod formats;
mod records;
mod registry;
mod users;
mod writing;

pub use api::{PREFIX, serve};
pub use records::record_types;
pub use registry::{codec, last_id};
