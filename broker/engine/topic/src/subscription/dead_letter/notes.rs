//! Names the message properties that record a dead letter's origin. The first three are the ones that
//! Pulsar's clients use.

pub const REAL_TOPIC: &str = "REAL_TOPIC";
pub const REAL_SUBSCRIPTION: &str = "REAL_SUBSCRIPTION";
pub const ORIGIN_MESSAGE_ID: &str = "ORIGIN_MESSAGE_ID";
/// The property that holds the reason for the dead letter, including the number of redelivery requests.
pub const REASON: &str = magnetar_broker_message::jms::DEAD_LETTER_REASON;
/// The property that holds the message's schema version in its original topic.
pub const SCHEMA_VERSION: &str = "ORIGIN_SCHEMA_VERSION";

pub const ALL: [&str; 5] = [REAL_TOPIC, REAL_SUBSCRIPTION, ORIGIN_MESSAGE_ID, REASON, SCHEMA_VERSION];
