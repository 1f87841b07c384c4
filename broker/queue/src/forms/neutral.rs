//! Delivers messages in a form that belongs to no protocol, and reads the headers of JMS that a queue acts on. No IO.
//!
//! The client of any protocol but AMQP asks for this form, and converts each message itself.

use bytes::{BufMut, Bytes, BytesMut};
use magnetar_broker_message::selector::properties::find;
use magnetar_broker_message::{Entry, Expansion, contents, jms};
use magnetar_broker_topic::{Traits, dead_letter_notes};
use magnetar_proto_pulsar::api::{KeyValue, SingleMessageMetadata};
use prost::Message as _;
use serde::{Deserialize, Serialize};

use super::{Decoded, amqp};
use crate::contract::Message;

/// The properties in which JMS's clients for Pulsar store these headers. Selectors read them too.
pub const JMS_MESSAGE_ID: &str = "JMSMessageId";
pub const JMS_PRIORITY: &str = "JMSPriority";
pub const JMS_EXPIRATION: &str = "JMSExpiration";
pub const JMS_DELIVERY_MODE: &str = "JMSDeliveryMode";
/// The value of [`JMS_DELIVERY_MODE`] for a message that is not persistent.
pub const NON_PERSISTENT: &str = "1";
pub const JMS_DEFAULT_PRIORITY: u8 = 4;

/// The form in which a client receives its messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Form {
    /// The exchange, the routing key and the encoded properties of AMQP 0-9-1.
    #[default]
    #[serde(rename = "OfHandler")]
    Amqp,
    /// The body as it was published, with [`Headers`].
    Neutral,
}

/// The facts about a message in the neutral form.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Headers {
    #[prost(message, required, tag = "1")]
    pub metadata: SingleMessageMetadata,
    /// The time of publishing, in ms since 1970.
    #[prost(uint64, tag = "2")]
    pub publish_ms: u64,
    /// The reason why the body is not the whole, readable message.
    #[prost(string, optional, tag = "3")]
    pub undecoded: Option<String>,
    #[prost(uint32, tag = "4")]
    pub failed_attempts: u32,
    #[prost(string, tag = "5")]
    pub producer_name: String,
}

impl Headers {
    pub fn of(message: &Message) -> Result<Headers, prost::DecodeError> {
        Headers::decode(message.properties.clone())
    }
}

/// The messages of an entry.
pub struct Unpacked {
    pub messages: Vec<(SingleMessageMetadata, Bytes)>,
    /// The reason why the entry has become one message with its stored bytes: `unreadable`, `encrypted` or `chunk`.
    pub undecoded: Option<&'static str>,
    pub publish_ms: u64,
    /// The time until which the publisher has postponed the messages, in ms since 1970, or 0.
    pub deliver_at_ms: u64,
    pub producer_name: String,
}

/// Splits an entry into its messages. An entry that cannot be decoded becomes one message, because skipping it would lose it.
pub fn unpack(entry: &Bytes, expansion: &mut Expansion) -> Unpacked {
    let Ok((mut metadata, payload)) = contents::open_within(entry, expansion) else {
        let messages = vec![(SingleMessageMetadata::default(), entry.clone())];
        return Unpacked {
            messages,
            undecoded: Some("unreadable"),
            publish_ms: 0,
            deliver_at_ms: 0,
            producer_name: String::new(),
        };
    };
    let properties = std::mem::take(&mut metadata.properties);
    let single = SingleMessageMetadata { properties, ..contents::single_message_metadata(&metadata) };
    let reason = if metadata.encryption_keys.is_empty() { "unreadable" } else { "encrypted" };
    let (messages, undecoded) = if metadata.num_chunks_from_msg.is_some_and(|chunks| chunks > 1) {
        (vec![(single, payload)], Some("chunk"))
    } else if metadata.num_messages_in_batch.is_some() {
        match contents::messages_within(&metadata, &payload, expansion) {
            Some(messages) => (messages, None),
            None => (vec![(single, payload)], Some(reason)),
        }
    } else {
        match contents::plain_payload(&metadata, &payload, expansion) {
            Some(body) => (vec![(single, body)], None),
            None => (vec![(single, payload)], Some(reason)),
        }
    };
    let deliver_at_ms = metadata.deliver_at_time.unwrap_or(0).max(0).cast_unsigned();
    Unpacked {
        messages,
        undecoded,
        publish_ms: metadata.publish_time,
        deliver_at_ms,
        producer_name: metadata.producer_name,
    }
}

pub(crate) fn decode(entry: &Bytes, expansion: &mut Expansion) -> Decoded {
    let Unpacked { messages: parts, undecoded, publish_ms, deliver_at_ms, producer_name } =
        unpack(entry, expansion);
    let mut messages = Vec::with_capacity(parts.len());
    for (mut metadata, body) in parts {
        amqp::add_readable_properties(&mut metadata.properties);
        let headers = Headers {
            metadata,
            publish_ms,
            undecoded: undecoded.map(Into::into),
            failed_attempts: 0,
            producer_name: producer_name.clone(),
        };
        messages.push(Message { properties: headers.encode_to_vec().into(), body, ..Message::default() });
    }
    Decoded { messages, deliver_at_ms, is_dead_letter: false }
}

pub(crate) fn with_failed_attempts(message: Message, failed_attempts: u32) -> Message {
    // Protobuf merges a message with the one that follows it.
    let mut properties = BytesMut::from(&message.properties[..]);
    properties.put_slice(&Headers { failed_attempts, ..Headers::default() }.encode_to_vec());
    Message { properties: properties.freeze(), ..message }
}

/// Returns the properties of an entry. Those of a batch's messages are not among them.
fn properties_of(entry: &Bytes) -> Vec<KeyValue> {
    let opened = contents::open_within(entry, &mut Expansion::new(Expansion::SMALL_BYTES));
    opened.map(|(metadata, _)| metadata.properties).unwrap_or_default()
}

/// Returns the priority and the time to live of an entry by JMS's headers. A dead letter does not expire again.
pub(crate) fn jms_traits(entry: &Entry) -> Traits {
    if !contents::may_have_property(&entry.bytes, &[JMS_PRIORITY, JMS_EXPIRATION, jms::GROUP_SEQUENCE]) {
        return Traits { priority: JMS_DEFAULT_PRIORITY, ..Traits::default() };
    }
    let properties = properties_of(&entry.bytes);
    let number = |name| find(&properties, name)?.parse::<u64>().ok();
    let is_dead_letter = find(&properties, dead_letter_notes::REASON).is_some();
    let expires_ms = number(JMS_EXPIRATION).filter(|ms| *ms > 0 && !is_dead_letter);
    Traits {
        priority: number(JMS_PRIORITY).map_or(JMS_DEFAULT_PRIORITY, |priority| priority.min(9) as u8),
        ttl_ms: expires_ms.map(|ms| ms.saturating_sub(entry.time_ms())),
        closes_group: find(&properties, jms::GROUP_SEQUENCE) == Some("-1"),
    }
}

pub(crate) fn is_non_persistent(entry: &Bytes) -> bool {
    find(&properties_of(entry), JMS_DELIVERY_MODE) == Some(NON_PERSISTENT)
}
