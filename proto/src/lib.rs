//! Provides sans-IO codecs for the wire and storage formats of Apache Pulsar, Kafka and BookKeeper.
//!
//! Each protocol has its own crate, so that building the bookie does not wait for Kafka's generated code;
//! this crate re-exports them. A codec must never use sockets, files, clocks, tasks or any state of a broker
//! or bookie. A decoded value is well-formed, but its content is not otherwise validated.
//!
//! Every decoder returns a value or an error for any input and never panics. No length field can make a
//! decoder allocate more than the caller's limit. Decoders never copy payloads, which are returned as slices
//! of the input buffer.
#![warn(missing_docs)]

pub use bytes;
pub use magnetar_proto_base::{checksum, ids};
pub use magnetar_proto_bookkeeper as bookkeeper;
pub use magnetar_proto_kafka as kafka;
pub use magnetar_proto_pulsar as pulsar;
pub use prost;

// A bookie must accept every entry that a broker accepts.
const _: () = assert!(bookkeeper::frame::MAX_FRAME_SIZE >= pulsar::frame::MAX_FRAME_SIZE);
