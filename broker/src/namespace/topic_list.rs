//! Filters a namespace's topic list by a client's pattern, and computes the hash with which clients detect
//! changes.

pub use magnetar_broker_core::namespace::topic_list::{compile, hash, is_system, matches};
