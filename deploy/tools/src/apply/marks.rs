//! Marks what `apply` creates, because `--prune` deletes nothing else.
//!
//! A mark is part of the request that creates its object, and of that object's record. It therefore ends with the object,
//! and a client's namesake has none.

use magnetar_broker_metadata::definitions::Tool;
use serde_json::{Value, json};

/// The property of a topic, and the field of a namespace's record.
const PROPERTY: &str = "createdBy";
/// The field of an exchange, a queue, a binding or a policy in RabbitMQ's management API.
const FIELD: &str = "created_by";

/// Returns the properties of a new topic, which are also the record of a new namespace.
pub(super) fn properties() -> Value {
    json!({ PROPERTY: Tool::Apply })
}

pub(super) fn is_in_properties(properties: &Value) -> bool {
    properties[PROPERTY] == json!(Tool::Apply)
}

/// Adds the mark to the description of an object in RabbitMQ's management API.
pub(super) fn marked(mut described: Value) -> Value {
    described[FIELD] = json!(Tool::Apply);
    described
}

pub(super) fn is_marked(described: &Value) -> bool {
    described[FIELD] == json!(Tool::Apply)
}
