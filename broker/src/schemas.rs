//! Checks whether a new schema is compatible with a topic's existing schemas, and defines the text formats of
//! payloads.

pub use magnetar_broker_message::schemas::{
    Format, Incompatible, Rule, Strategy, check, check_consumer, is_of_bytes, version_of,
};
