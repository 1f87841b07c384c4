//! The properties that tell where a dead letter comes from. The first three are those of Pulsar's clients.

pub const REAL_TOPIC: &str = "REAL_TOPIC";
pub const REAL_SUBSCRIPTION: &str = "REAL_SUBSCRIPTION";
pub const ORIGIN_MESSAGE_ID: &str = "ORIGIN_MESSAGE_ID";
/// With the number of deliveries.
pub const REASON: &str = "DEAD_LETTER_REASON";
/// Of its schema in the topic that it comes from.
pub const SCHEMA_VERSION: &str = "ORIGIN_SCHEMA_VERSION";

pub const ALL: [&str; 5] = [REAL_TOPIC, REAL_SUBSCRIPTION, ORIGIN_MESSAGE_ID, REASON, SCHEMA_VERSION];
