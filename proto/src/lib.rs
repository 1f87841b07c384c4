//! Wire and record formats of Apache Pulsar, Kafka and BookKeeper, as sans-IO codecs: bytes in, typed values out, and back.
//!
//! Each protocol has a crate of its own, so that the bookie does not wait for Kafka's generated code to compile. This crate
//! re-exports them. A codec must never know about sockets, files, clocks, tasks or any state of a broker or bookie. A decoded
//! value is well-formed, not necessarily true.
//!
//! Two rules hold for all decoders: whatever the bytes are the result is a value or an error, never a panic, and no length
//! field makes them allocate more than the caller's limit. Payloads are never copied: they come out as slices of the buffer.
#![warn(missing_docs)]

pub use bytes;
pub use magnetar_proto_base::{checksum, ids};
pub use magnetar_proto_bookkeeper as bookkeeper;
pub use magnetar_proto_kafka as kafka;
pub use magnetar_proto_pulsar as pulsar;
pub use prost;

// A bookie must accept every entry that a broker accepts.
const _: () = assert!(bookkeeper::frame::MAX_FRAME_SIZE >= pulsar::frame::MAX_FRAME_SIZE);
