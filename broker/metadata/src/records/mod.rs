//! Stores the records that protocols declare.
//!
//! A protocol implements [`Record`] for a type and lists it in [`Protocol::records`](crate::protocol::Protocol::records).
//! That is enough for the records to be versioned, limited, charged to their tenant, copied to every broker, backed up,
//! exported and deleted with their namespace. This module must never know what a record means.

mod copies;
mod follower;
mod record;
mod store;
#[cfg(test)]
mod tests;

pub use self::record::{Record, RecordType, Update, json_memory_bytes, key_of, part_key_of};
pub use self::store::{RecordStore, Stored};
pub use crate::namespace::areas::{
    Area, MIRRORS, ROUTING, TIMED_TOPICS, TOPIC_KIND, routing_key, topic_routing_key,
};
pub use crate::namespace::areas::{is_part, kind_of};
