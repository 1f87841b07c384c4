//! Schemas: whether one may follow those that a topic has, and payloads as text.
//!
//! Called by the schema registry before it stores a version, and by the admin API. It must never know of
//! topics, versions or storage: schemas and a strategy come in, a verdict with its reason comes out.

mod avro;
mod codec;
mod compatibility;
mod key_value;
mod protobuf;
mod protobuf_json;
mod protobuf_pool;
mod same;
mod strategy;
mod validation;

pub use codec::{Codec, Format};
pub use compatibility::{Incompatible, check, check_consumer, is_of_bytes};
pub use same::{fingerprints, version_of};
pub use strategy::{Rule, Strategy};
pub use validation::validate;
