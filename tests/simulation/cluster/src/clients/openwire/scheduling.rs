//! Builds the messages that use ActiveMQ's scheduler.

use magnetar_proto_openwire::message::MessageFields;
use magnetar_proto_openwire::{Map, Value};

use super::{message_to, queue, topic};

const SCHEDULER: &str = "ActiveMQ.Scheduler.Management";

pub(crate) fn with_properties<const N: usize>(
    fields: MessageFields,
    properties: [(&str, Value); N],
) -> MessageFields {
    let properties = Map(properties.into_iter().map(|(name, value)| (name.to_owned(), value)).collect());
    MessageFields { properties: Some(properties.encode()), ..fields }
}

pub(crate) fn repeating(name: &str, number: usize, period_ms: i64, repeats: i32) -> MessageFields {
    let timing =
        [("AMQ_SCHEDULED_PERIOD", Value::Long(period_ms)), ("AMQ_SCHEDULED_REPEAT", Value::Int(repeats))];
    with_properties(message_to(&queue(name), &number.to_string()), timing)
}

pub(crate) fn action(name: &str) -> MessageFields {
    with_properties(message_to(&topic(SCHEDULER), ""), [("AMQ_SCHEDULER_ACTION", Value::Text(name.into()))])
}
