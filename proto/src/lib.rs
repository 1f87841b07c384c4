//! Provides sans-IO codecs for the wire and storage formats of Apache Pulsar, Kafka and BookKeeper.
//!
//! This crate is a facade over the internal crate of each protocol, and nothing in the product may depend on it. Its
//! modules re-export, by name, the items that are unchanged since their release, and take the others from `frozen`. A codec must never use sockets, files, clocks, tasks or any state of a broker
//! or bookie. A decoded value is well-formed, but its content is not otherwise validated.
//!
//! Every decoder returns a value or an error for any input and never panics. No length field can make a
//! decoder allocate more than the caller's limit. Decoders never copy payloads, which are returned as slices
//! of the input buffer.
#![warn(missing_docs)]

pub mod bookkeeper;
mod frozen;
pub mod kafka;
pub mod pulsar;

pub use bytes;
pub use magnetar_proto_base::{checksum, ids};
pub use prost;
