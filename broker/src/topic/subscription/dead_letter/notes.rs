//! The properties that tell where a dead letter comes from. The first three are those of Pulsar's clients.

pub(crate) const REAL_TOPIC: &str = "REAL_TOPIC";
pub(crate) const REAL_SUBSCRIPTION: &str = "REAL_SUBSCRIPTION";
pub(crate) const ORIGIN_MESSAGE_ID: &str = "ORIGIN_MESSAGE_ID";
/// With the number of deliveries.
pub(crate) const REASON: &str = "DEAD_LETTER_REASON";
/// Of its schema in the topic that it comes from.
pub(crate) const SCHEMA_VERSION: &str = "ORIGIN_SCHEMA_VERSION";

pub(crate) const ALL: [&str; 5] = [REAL_TOPIC, REAL_SUBSCRIPTION, ORIGIN_MESSAGE_ID, REASON, SCHEMA_VERSION];
