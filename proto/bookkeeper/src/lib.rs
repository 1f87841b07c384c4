//! Encodes and decodes BookKeeper's wire protocols (versions 2 and 3), entry layout and metadata records.
//!
//! The bookie, the ledger client and the bookie directory use this crate. It only converts between bytes and
//! requests, responses or records, and must never track ledger state or quorums.

pub mod bookie_id;
pub mod code;
pub mod cookie;
pub mod entry;
pub mod frame;
pub mod metadata_format;
pub mod paths;
pub mod underreplication;
pub mod v2;
pub mod v3;

pub use bookie_id::{BookieId, InvalidBookieId};
pub use code::Code;
pub use entry::master_key;
