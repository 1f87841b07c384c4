//! Schemas: whether one may follow those that a topic has, and payloads as text.

pub use magnetar_broker_message::schemas::{
    Format, Incompatible, Rule, Strategy, check, check_consumer, is_of_bytes, version_of,
};
