//! Encodes and decodes Kafka's record batches, which are also a format of stored entries.
//!
//! Topics, the conversion of entries and `magnetar_proto_kafka` use this crate. It must never depend on Kafka's
//! generated messages, because the broker's shared crates would then wait for them in every build.

pub mod batch;
pub mod record;
