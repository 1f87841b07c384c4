//! Checks whether a new schema is compatible with a topic's existing schemas, and converts payloads to and
//! from text.
//!
//! The schema registry calls this module before it stores a version, and the admin API calls it too. It must
//! never depend on topics, versions or storage: it takes schemas and a strategy, and returns a verdict with
//! its reason.

mod avro;
mod codec;
mod compatibility;
mod error;
mod key_value;
mod protobuf;
mod protobuf_json;
mod protobuf_pool;
pub mod registered;
mod same;
mod strategy;
mod validation;

pub use codec::{Codec, Format};
pub use compatibility::{Incompatible, check, check_consumer, is_of_bytes};
pub use error::EncodeError;
pub use same::{fingerprints, version_of};
pub use strategy::{Rule, Strategy};
pub use validation::validate;
