//! Parses Avro schemas and checks their compatibility by Avro's rules of schema resolution. Also converts
//! values to and from plain JSON: bytes are hex, and a union of more than null and one type names its branch,
//! as in `{"double": 1.5}`.
//!
//! The crate `apache-avro` (0.23) is not used because it rejects records with different names, and a type
//! that one schema defines where the other refers to it by name. Pulsar accepts both.

mod from_json;
mod normal;
mod parse;
mod resolve;
mod to_json;

pub(super) use from_json::from_json;
pub(super) use normal::normal;
pub(super) use parse::Schema;
pub(super) use resolve::{can_read, can_read_strictly};
pub(super) use to_json::to_json;
