//! Supplies a selector with the properties of a message in Pulsar's format.

use std::borrow::Cow;

use base64::prelude::{BASE64_STANDARD, Engine};
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::api::{KeyValue, SingleMessageMetadata};

use super::{Dialect, Selector, Value};
use crate::Expansion;

/// The suffix of the property in which the JMS client states the type of another property.
const TYPE_SUFFIX: &str = "_jsmtype";
const JMS_ID: &str = "JMSMessageId";
const DEFAULT_PRIORITY: i64 = 4;

/// Returns a property. Of several with the same name, the last one counts.
pub fn find<'a>(properties: &'a [KeyValue], name: &str) -> Option<&'a str> {
    properties.iter().rev().find(|property| property.key == name).map(|property| &*property.value)
}

impl Selector {
    /// Returns whether the selector refers to JMS's message id, which needs [`add_jms_id`].
    pub fn needs_jms_id(&self) -> bool {
        self.dialect == Dialect::Jms && self.names.iter().any(|name| name == "JMSMessageID")
    }

    /// Returns whether the selector selects a message.
    pub fn selects(&self, message: &SingleMessageMetadata) -> bool {
        self.selects_counting(message, &mut 0)
    }

    /// Works like [`Self::selects`], and charges the work to `expansion`. The result means nothing if `expansion` is
    /// exceeded afterwards.
    pub fn selects_within(&self, message: &SingleMessageMetadata, expansion: &mut Expansion) -> bool {
        if expansion.is_exceeded() {
            return false;
        }
        let mut steps = self.names.len() * message.properties.len();
        let is_selected = self.selects_counting(message, &mut steps);
        expansion.take_time(steps);
        is_selected
    }

    fn selects_counting(&self, message: &SingleMessageMetadata, steps: &mut usize) -> bool {
        match self.dialect {
            Dialect::Text => self.matches_counting(|name| find(&message.properties, name).map(text), steps),
            Dialect::Jms => self.matches_counting(|name| jms_value(message, name), steps),
        }
    }
}

/// Gives a message the id that the JMS client derives from its place, unless the message carries an id.
pub fn add_jms_id(
    message: &mut SingleMessageMetadata,
    position: Position,
    partition: Option<i32>,
    index_in_batch: Option<usize>,
) {
    let index = index_in_batch.map(|index| format!(":{index}")).unwrap_or_default();
    let value =
        format!("ID:{}:{}:{}{index}", position.ledger_id.0, position.entry_id.0, partition.unwrap_or(-1));
    message.properties.insert(0, KeyValue { key: JMS_ID.into(), value });
}

fn text(text: &str) -> Value<'_> {
    Value::Text(Cow::Borrowed(text))
}

/// Returns a header or a property as the `pulsar-jms` client stores it.
fn jms_value<'a>(message: &'a SingleMessageMetadata, name: &str) -> Option<Value<'a>> {
    let property = |name| find(&message.properties, name);
    let integer = |name, default| {
        Some(Value::Integer(property(name).and_then(|text| text.parse().ok()).unwrap_or(default)))
    };
    match name {
        "JMSMessageID" => property(JMS_ID).map(text),
        "JMSCorrelationID" => {
            let bytes = BASE64_STANDARD.decode(property(name)?).ok()?;
            Some(Value::Text(String::from_utf8_lossy(&bytes).into_owned().into()))
        }
        "JMSTimestamp" => Some(Value::Integer(message.event_time().cast_signed())),
        "JMSPriority" => integer(name, DEFAULT_PRIORITY),
        "JMSExpiration" | "JMSXGroupSeq" => integer(name, 0),
        "JMSDeliveryMode" => {
            Some(text(if property(name) == Some("1") { "NON_PERSISTENT" } else { "PERSISTENT" }))
        }
        // A message is selected before its first delivery.
        "JMSXDeliveryCount" => Some(Value::Integer(1)),
        "JMSRedelivered" => Some(Value::Boolean(false)),
        "JMSXGroupID" => message.partition_key.as_deref().map(text),
        _ => {
            let value = property(name)?;
            let is_type = |property: &&KeyValue| property.key.strip_suffix(TYPE_SUFFIX) == Some(name);
            match message.properties.iter().rev().find(is_type).map(|property| &*property.value) {
                Some("boolean") => Some(Value::Boolean(value.eq_ignore_ascii_case("true"))),
                Some("byte" | "short" | "int" | "long") => value.parse().ok().map(Value::Integer),
                Some("float") => value.parse::<f32>().ok().map(|number| Value::Float(number.into())),
                Some("double") => value.parse().ok().map(Value::Float),
                _ => Some(text(value)),
            }
        }
    }
}
