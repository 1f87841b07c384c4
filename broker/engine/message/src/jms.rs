//! Reads what the entry of a JMS message says beyond its plain properties: the headers in OpenWire's encoding, the only
//! subscription that it is for, and the cause of a dead letter. No IO.
//!
//! Selectors, dispatch and OpenWire's handler all read these here, so a client sees the values that it has selected by.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use magnetar_proto_openwire::Message;
use magnetar_proto_pulsar::api::KeyValue;

use crate::selector::properties::find;
use crate::{Entry, Expansion, contents};

/// The producer name in each entry of OpenWire. It is part of the stored format, as are the names of the properties.
pub const PRODUCER_NAME: &str = "openwire";
/// The property with the message in OpenWire's encoding, without its body.
pub const ENCODED_MESSAGE: &str = "openwire.message";
/// The property with the name of the only subscription that gets the message.
pub const ADDRESSEE: &str = "magnetar.subscription";
/// The property with the time at which the message expires, in ms since 1970.
pub const MESSAGE_ID: &str = "JMSMessageId";
pub const EXPIRATION: &str = "JMSExpiration";
pub const GROUP_SEQUENCE: &str = "JMSXGroupSeq";
/// The property that every dead letter has.
pub const DEAD_LETTER_REASON: &str = "DEAD_LETTER_REASON";

/// The start of the name of a virtual topic.
pub const VIRTUAL_TOPIC_PREFIX: &str = "VirtualTopic.";

/// The names under which ActiveMQ's clients know the fields of a [`Death`].
pub const FAILURE_CAUSE: &str = "dlqDeliveryFailureCause";
pub const ORIGINAL_EXPIRATION: &str = "originalExpiration";

/// Maximum size of a message without its body. With more, a dead letter would lose its headers.
pub const HEADER_BYTES_MAX: usize = 70 << 10;

/// Returns the message as its client has sent it, but without its body. Returns `None` unless the properties have a valid one.
pub fn stored_message(properties: &[KeyValue]) -> Option<Message> {
    let encoded = BASE64_STANDARD.decode(find(properties, ENCODED_MESSAGE)?).ok()?;
    if encoded.len() > HEADER_BYTES_MAX {
        return None;
    }
    Message::decode(encoded.into()).ok()
}

/// Returns the name of the only subscription that gets an entry, if it is not for all.
///
/// A dead letter, and a copy that another protocol's client has made, are for all. They keep the property, but are in
/// another topic, where no subscription would get them.
pub fn addressee_of(entry: &Entry) -> Option<String> {
    if entry.summary.producer_name != PRODUCER_NAME
        || !contents::may_have_property(&entry.bytes, &[ADDRESSEE])
    {
        return None;
    }
    let (metadata, _) =
        contents::open_within(&entry.bytes, &mut Expansion::new(Expansion::SMALL_BYTES)).ok()?;
    if find(&metadata.properties, DEAD_LETTER_REASON).is_some() {
        return None;
    }
    find(&metadata.properties, ADDRESSEE).map(str::to_owned)
}

/// Returns a copy of an entry with one message that only this subscription gets, or `None` if the entry cannot be read.
pub fn addressed_to(entry: &Bytes, subscription: &str) -> Option<Bytes> {
    let (mut metadata, payload) = contents::open(entry).ok()?;
    metadata.producer_name = PRODUCER_NAME.into();
    metadata.properties.retain(|property| property.key != ADDRESSEE);
    metadata.properties.push(KeyValue { key: ADDRESSEE.into(), value: subscription.into() });
    Some(magnetar_proto_pulsar::entry::build(&metadata, &payload))
}

/// Returns the topic of a queue with a name of the form `Consumer.NAME.VirtualTopic.X`, which is a subscription there.
pub fn virtual_topic_of(queue: &str) -> Option<&str> {
    let (_, topic) = queue.strip_prefix("Consumer.")?.split_once('.')?;
    topic.starts_with(VIRTUAL_TOPIC_PREFIX).then_some(topic)
}

/// The facts that a dead letter shows to JMS's clients and to their selectors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Death<'a> {
    pub cause: &'a str,
    /// The time at which the original message was to expire, in ms since 1970, or 0.
    pub expiration_ms: i64,
}

impl<'a> Death<'a> {
    /// Returns `None` unless the properties are those of a dead letter, which was published at `publish_ms`.
    pub fn of(properties: &'a [KeyValue], publish_ms: u64) -> Option<Death<'a>> {
        let reason = find(properties, DEAD_LETTER_REASON)?;
        let expiration_ms: i64 = find(properties, EXPIRATION).and_then(|text| text.parse().ok()).unwrap_or(0);
        // A client rejects the messages that have expired while they waited in its prefetch buffer.
        let has_expired = (1..=publish_ms.cast_signed()).contains(&expiration_ms);
        Some(Death {
            cause: if has_expired && reason == "rejected" { "expired" } else { reason },
            expiration_ms,
        })
    }
}

#[cfg(test)]
mod tests {
    use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
    use magnetar_proto_pulsar::api::MessageMetadata;

    use super::*;

    fn properties(pairs: &[(&str, &str)]) -> Vec<KeyValue> {
        pairs.iter().map(|(key, value)| KeyValue { key: (*key).into(), value: (*value).into() }).collect()
    }

    #[test]
    fn only_an_original_message_of_openwire_has_an_addressee() {
        let addressee = |producer: &str, pairs: &[(&str, &str)]| {
            let metadata = MessageMetadata {
                producer_name: producer.into(),
                properties: properties(pairs),
                ..Default::default()
            };
            let bytes = magnetar_proto_pulsar::entry::build(&metadata, b"");
            addressee_of(&crate::entry::parse(Position::new(LedgerId(1), EntryId(0)), bytes))
        };
        assert_eq!(addressee(PRODUCER_NAME, &[(ADDRESSEE, "c:s")]).as_deref(), Some("c:s"));
        assert_eq!(addressee(PRODUCER_NAME, &[("text", ADDRESSEE)]), None);
        assert_eq!(addressee(PRODUCER_NAME, &[(ADDRESSEE, "c:s"), (DEAD_LETTER_REASON, "expired")]), None);
        assert_eq!(addressee("amqp", &[(ADDRESSEE, "c:s")]), None);
    }

    #[test]
    fn a_message_that_was_rejected_after_its_time_has_expired() {
        let rejected = properties(&[(DEAD_LETTER_REASON, "rejected"), (EXPIRATION, "50")]);
        assert_eq!(Death::of(&rejected, 49), Some(Death { cause: "rejected", expiration_ms: 50 }));
        assert_eq!(Death::of(&rejected, 50), Some(Death { cause: "expired", expiration_ms: 50 }));
        assert_eq!(Death::of(&rejected[..1], 50), Some(Death { cause: "rejected", expiration_ms: 0 }));
        assert_eq!(Death::of(&rejected[1..], 50), None);
    }
}
