//! Lists of a namespace's topics as clients ask for them: filtered by a pattern, with a hash to compare.

pub use magnetar_broker_core::namespace::topic_list::{compile, hash, is_system, matches};
