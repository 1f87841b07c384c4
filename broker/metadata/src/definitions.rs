//! Describes exchanges, queues and bindings as RabbitMQ's management API and its files of definitions do. No IO.
//!
//! The AMQP handler reads requests and imports in this form, and `magnetar apply` reads a broker's export in it.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

/// The prefix of the names that only the broker may create.
pub const RESERVED_PREFIX: &str = "amq.";
/// The argument that carries the type of a queue.
pub const QUEUE_TYPE: &str = "x-queue-type";

/// The names and types of the exchanges that every virtual host has. Their id is 0.
pub const PREDECLARED: [(&str, &str); 6] = [
    ("", "direct"),
    ("amq.direct", "direct"),
    ("amq.fanout", "fanout"),
    ("amq.headers", "headers"),
    ("amq.match", "headers"),
    ("amq.topic", "topic"),
];

/// A tool that manages the objects that it has created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Tool {
    #[serde(rename = "magnetar apply")]
    Apply,
    #[serde(other)]
    Unknown,
}

/// The description of an exchange, a queue or a binding, in a request or in a file of definitions.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub struct Described {
    pub name: String,
    pub vhost: Option<String>,
    #[serde(rename = "type")]
    pub kind: Option<String>,
    #[serde(deserialize_with = "flag")]
    durable: Option<bool>,
    #[serde(deserialize_with = "flag")]
    pub auto_delete: Option<bool>,
    #[serde(deserialize_with = "flag")]
    pub internal: Option<bool>,
    #[serde(deserialize_with = "arguments")]
    pub arguments: Map<String, Value>,
    pub routing_key: String,
    pub source: String,
    pub destination: String,
    destination_type: String,
    pub created_by: Option<Tool>,
}

impl Described {
    pub fn is_durable(&self) -> bool {
        self.durable.unwrap_or(true)
    }

    /// Returns whether a binding's destination is an exchange, and not a queue.
    pub fn leads_to_exchange(&self) -> bool {
        self.destination_type == "exchange"
    }
}

/// Returns whether a queue or an exchange of this name was declared by a client, and not by the broker itself.
pub fn is_declared(name: &str) -> bool {
    !name.is_empty() && !name.starts_with(RESERVED_PREFIX)
}

/// Reads a boolean that may be null. RabbitMQ's command-line tool sends it as a string.
fn flag<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<bool>, D::Error> {
    let value = Value::deserialize(deserializer)?;
    let flag = value.as_bool().or_else(|| value.as_str()?.parse().ok());
    let invalid = || Error::custom("durable, auto_delete and internal must be true or false");
    if value.is_null() { Ok(None) } else { flag.map(Some).ok_or_else(invalid) }
}

/// Reads an object of arguments. An empty one may also be written as an empty list or as null.
fn arguments<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Map<String, Value>, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::Object(arguments) => Ok(arguments),
        Value::Array(items) if items.is_empty() => Ok(Map::new()),
        Value::Null => Ok(Map::new()),
        _ => Err(Error::custom("the arguments must be an object")),
    }
}
