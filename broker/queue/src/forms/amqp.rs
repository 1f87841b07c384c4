//! Converts between AMQP messages and the entries of a topic. No IO.
//!
//! A message is one entry in Pulsar's format, so that every protocol reads it. Its exchange, its routing key and its
//! exact AMQP properties are properties of the entry, and so are its string headers. A message of another protocol gets
//! the default exchange, the queue's name as its routing key, and its properties as headers.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use magnetar_broker_message::{Entry, Expansion, compression, contents};
use magnetar_broker_topic::Traits;
use magnetar_broker_topic::dispatch::key_hash;
use magnetar_proto_amqp::properties::{Kind, NAMED, Properties, Property};
use magnetar_proto_amqp::{ShortString, Table, Value, table};
use magnetar_proto_pulsar::api::{CompressionType, KeyValue, MessageMetadata, SingleMessageMetadata};
use magnetar_proto_pulsar::entry;
use magnetar_proto_pulsar::frame::MAX_MESSAGE_SIZE;

use super::Mark;
use super::neutral::{self, Unpacked};
use crate::contract;

/// The version that a topic's statistics show for the producer of a queue that does not follow JMS.
pub(crate) const CLIENT_VERSION: &str = "AMQP 0-9-1";

/// The producer name in every entry.
const PRODUCER_NAME: &str = "amqp";

/// The names of the entry's properties. They are part of the stored format.
const PREFIX: &str = "amqp.";
const EXCHANGE: &str = "amqp.exchange";
const ROUTING_KEY: &str = "amqp.routing-key";
const PROPERTIES: &str = "amqp.properties";
pub(crate) const RECENT_DEATHS: &str = "amqp.recent-deaths";
/// The keys of the header `BCC` as a JSON array. Consumers do not get them, but a dead letter is routed by them.
pub const BLIND_KEYS: &str = "amqp.bcc";

/// Number of bytes at the start of an entry within which its first property begins.
const FIRST_PROPERTY_BYTES: usize = 512;
/// The bits of `priority` and `expiration` in the first byte of encoded properties.
const PRIORITY_OR_EXPIRATION: u8 = 0b0000_1001;

/// The header with the key of another protocol's message.
const KEY_HEADER: &str = "x-key";
/// Maximum number of messages that get a group in a batch that cannot be opened, and whose count may therefore be false.
const GROUPED_MESSAGES_MAX: u32 = 1 << 16;
/// The header that marks a body that is not the whole, readable message. Its value is the reason.
const UNDECODED_HEADER: &str = "x-undecoded";

/// The header that marks a message with properties that did not fit.
const OMITTED_HEADER: &str = "x-properties-omitted";

/// Maximum size of the headers that are made from another protocol's properties. They must fit in one frame.
const FOREIGN_HEADER_BYTES_MAX: usize = 100 << 10;

/// The memory that is counted for a message besides its bytes.
pub const MESSAGE_COST_BYTES: usize = 512;

/// Maximum time to live and maximum delay: ten years, as in RabbitMQ.
pub(crate) const DURATION_MS_MAX: u64 = 315_360_000_000;

const PERSISTENT: u64 = 2;

/// A message as a consumer receives it. Both strings have at most 255 bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    pub exchange: String,
    pub routing_key: String,
    /// The encoded properties, which are known to be well-formed.
    pub properties: Bytes,
    pub body: Bytes,
}

/// The messages of an entry.
pub struct Contents {
    pub messages: Vec<Message>,
    /// The time until which the publisher has postponed the messages, in ms since 1970, or 0.
    pub(crate) deliver_at_ms: u64,
    /// Number of the entries of `x-death` that a dead letter got since it was published.
    pub(crate) recent_deaths: usize,
    /// The value of the property [`BLIND_KEYS`].
    pub(crate) blind_keys: Option<String>,
}

impl From<Message> for contract::Message {
    fn from(Message { exchange, routing_key, properties, body }: Message) -> Self {
        contract::Message { destination: exchange, routing_key, properties, body }
    }
}

impl From<contract::Message> for Message {
    fn from(contract::Message { destination, routing_key, properties, body }: contract::Message) -> Self {
        Message { exchange: destination, routing_key, properties, body }
    }
}

impl Message {
    /// Returns the message's memory. The body keeps its entry alive, which has the names and the properties again.
    pub fn cost(&self) -> usize {
        let names = self.exchange.len() + self.routing_key.len();
        MESSAGE_COST_BYTES + 2 * names + 3 * self.properties.len() + self.body.len()
    }

    pub fn decoded_properties(&self) -> Properties {
        Properties::decode(self.properties.clone()).unwrap_or_default()
    }

    /// Builds the entry. `headers` are the message's own, and `delay_ms` postpones its delivery.
    pub fn to_entry(&self, headers: &Table, now_ms: u64, delay_ms: u64) -> Bytes {
        self.to_entry_with(&[], headers, now_ms, delay_ms)
    }

    /// Works like [`Self::to_entry`], and adds properties that replace the headers of the same names.
    pub(crate) fn to_entry_with(
        &self,
        own: &[(&str, &str)],
        headers: &Table,
        now_ms: u64,
        delay_ms: u64,
    ) -> Bytes {
        let mut metadata = self.metadata(own, headers, now_ms, delay_ms);
        // Another protocol's producer may have compressed such a body, whose copy must stay within the size limit too.
        if (MAX_MESSAGE_SIZE + 1..=compression::INFLATED_BYTES_MAX).contains(&self.body.len())
            && let Some(compressed) = compression::deflate(CompressionType::Lz4, self.body.clone())
            && compressed.len() < self.body.len()
        {
            metadata.compression = Some(CompressionType::Lz4 as i32);
            metadata.uncompressed_size = Some(self.body.len() as u32);
            return entry::build(&metadata, &compressed);
        }
        entry::build(&metadata, &self.body)
    }

    /// Builds the entry of a new message, which is never compressed. `own` replaces the headers of the same names, and
    /// `serial` comes from [`crate::Links::next_serial`].
    pub fn to_plain_entry(
        &self,
        serial: u64,
        own: &[(&str, &str)],
        headers: &Table,
        now_ms: u64,
        delay_ms: u64,
    ) -> Bytes {
        // As a sequence id, the serial would affect deduplication and spread the messages over Key_Shared consumers.
        let metadata = MessageMetadata {
            uuid: Some(format!("{serial:x}")),
            ..self.metadata(own, headers, now_ms, delay_ms)
        };
        entry::build(&metadata, &self.body)
    }

    fn metadata(&self, own: &[(&str, &str)], headers: &Table, now_ms: u64, delay_ms: u64) -> MessageMetadata {
        let property = |key: &str, value: String| KeyValue { key: key.to_owned(), value };
        let mut properties = vec![
            property(PROPERTIES, BASE64_STANDARD.encode(&self.properties)),
            property(ROUTING_KEY, self.routing_key.clone()),
        ];
        if !self.exchange.is_empty() {
            properties.push(property(EXCHANGE, self.exchange.clone()));
        }
        properties.extend(own.iter().map(|(key, value)| property(key, (*value).to_owned())));
        let is_reserved = |name: &str| name.starts_with(PREFIX) || own.iter().any(|(key, _)| *key == name);
        for (name, value) in headers.into_iter().filter(|(name, _)| !is_reserved(name.as_str())) {
            properties.extend(table::as_text(value).map(|text| property(name.as_str(), text.to_owned())));
        }
        MessageMetadata {
            producer_name: PRODUCER_NAME.into(),
            publish_time: now_ms,
            deliver_at_time: (delay_ms > 0).then(|| (now_ms + delay_ms).cast_signed()),
            properties,
            ..MessageMetadata::default()
        }
    }

    /// Returns whether the message stands for an entry of another protocol that could not be converted without loss.
    pub fn is_incomplete(&self) -> bool {
        let headers = self.decoded_properties().headers().unwrap_or_default();
        headers.contains_key(UNDECODED_HEADER) || headers.contains_key(OMITTED_HEADER)
    }

    /// Returns the message with one more header. It stays as it is if its headers cannot be encoded again.
    pub(crate) fn with_header(&self, name: &str, value: Value) -> Message {
        let mut properties = self.decoded_properties();
        if let Ok(mut headers) = properties.headers() {
            headers.insert(name.into(), value);
            let _ = properties.set_headers(&headers);
        }
        Message { properties: properties.encode(), ..self.clone() }
    }
}

/// Returns the serial of a message that a client has published. With the publish time, it identifies that publish.
pub(crate) fn serial_of(metadata: &MessageMetadata) -> Option<u64> {
    let serial = metadata.uuid.as_deref().filter(|_| metadata.producer_name == PRODUCER_NAME)?;
    u64::from_str_radix(serial, 16).ok()
}

/// Adds each encoded AMQP property to an entry's properties as text, under a name such as `amqp.correlation_id`. Headers
/// that are strings are properties already, and the others get names such as `amqp.headers.x-death`.
pub fn add_readable_properties(stored: &mut Vec<KeyValue>) {
    let Some(encoded) = stored.iter().find(|property| property.key == PROPERTIES) else { return };
    let Ok(encoded) = BASE64_STANDARD.decode(&encoded.value) else { return };
    let Ok(properties) = Properties::decode(encoded.into()) else { return };
    for (property, name) in NAMED {
        let value = match property.kind() {
            Kind::ShortString => {
                properties.string(property).map(|text| String::from_utf8_lossy(text).into_owned())
            }
            Kind::Number(_) => properties.number(property).map(|number| number.to_string()),
            Kind::Table => None,
        };
        if let Some(value) = value {
            stored.push(KeyValue { key: format!("{PREFIX}{name}"), value });
        }
    }
    for (name, value) in &properties.headers().unwrap_or_default() {
        if table::as_text(value).is_none() {
            let key = format!("{PREFIX}headers.{}", name.as_str());
            stored.push(KeyValue { key, value: table::value_to_json(value).to_string() });
        }
    }
}

/// Returns the value of the `expiration` property in ms, or `None` if it is not a valid number.
pub fn expiration_ms(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok().filter(|ms| *ms <= DURATION_MS_MAX)
}

/// Returns the priority and the time to live of an entry. The messages of other protocols have neither.
pub(crate) fn traits(entry: &Entry) -> Traits {
    if !may_have_traits(&entry.bytes) {
        return Traits::default();
    }
    let read = || {
        let (metadata, _) = contents::open(&entry.bytes).ok()?;
        let encoded = &metadata.properties.iter().find(|property| property.key == PROPERTIES)?.value;
        Properties::decode(BASE64_STANDARD.decode(encoded).ok()?.into()).ok()
    };
    let properties = read().unwrap_or_default();
    Traits {
        priority: properties.number(Property::Priority).unwrap_or(0) as u8,
        ttl_ms: properties.string(Property::Expiration).and_then(expiration_ms),
        closes_group: false,
    }
}

/// Returns the hash of each message's group. All messages of a batch that cannot be opened are in the group of its own key.
pub(crate) fn groups_of(entry: &Entry) -> Vec<Option<u32>> {
    let mut expansion = Expansion::new(Expansion::SMALL_BYTES);
    let Ok((metadata, payload)) = contents::open_within(&entry.bytes, &mut expansion) else {
        return Vec::new();
    };
    let of_entry = group_of(&contents::single_message_metadata(&metadata));
    let mut groups = Vec::new();
    let add_group = |single, _| groups.push(group_of(&single).or(of_entry));
    match contents::for_each_message(&metadata, &payload, &mut expansion, add_group) {
        Some(()) => groups,
        None => vec![of_entry; entry.summary.num_messages.min(GROUPED_MESSAGES_MAX) as usize],
    }
}

/// Returns the hash of the key of another protocol's message, or of the header that stands for it.
fn group_of(single: &SingleMessageMetadata) -> Option<u32> {
    if let Some(key) = &single.ordering_key {
        return Some(key_hash(key));
    }
    let header = || single.properties.iter().find(|property| property.key == KEY_HEADER);
    let key = single.partition_key.as_ref().or_else(|| header().map(|header| &header.value))?;
    Some(key_hash(key.as_bytes()))
}

/// Looks at the flags of the encoded properties, which are the entry's first property, without decoding the rest.
fn may_have_traits(entry: &[u8]) -> bool {
    let mut keys = entry.windows(PROPERTIES.len()).take(FIRST_PROPERTY_BYTES);
    let Some(at) = keys.position(|key| key[0] == b'a' && key == PROPERTIES.as_bytes()) else { return false };
    // The value follows its tag and its length.
    let value = entry.get(at + PROPERTIES.len() + 1..).unwrap_or_default();
    let mut flags = [0; 3];
    let length_bytes = value.iter().take_while(|byte| **byte >= 0x80).count() + 1;
    value
        .get(length_bytes..length_bytes + 4)
        .is_some_and(|text| BASE64_STANDARD.decode_slice(text, &mut flags).is_ok())
        && flags[0] & PRIORITY_OR_EXPIRATION != 0
}

/// Decodes an entry of the topic of `queue`. An entry that cannot be decoded becomes one message with the stored bytes and
/// a header that says so, because skipping it would lose it.
pub fn decode(entry: &Bytes, queue: &str, expansion: &mut Expansion) -> Contents {
    let Unpacked { messages: parts, undecoded, deliver_at_ms, .. } = neutral::unpack(entry, expansion);
    let own = |key: &str| {
        let [(single, _)] = parts.as_slice() else { return None };
        single.properties.iter().find(|property| property.key == key).map(|property| &property.value)
    };
    let recent_deaths = own(RECENT_DEATHS).and_then(|count| count.parse().ok()).unwrap_or(0);
    let blind_keys = own(BLIND_KEYS).cloned();
    let convert = |(single, body)| match undecoded {
        None => message(single, body, queue),
        Some(_) => foreign(single, body, queue, undecoded),
    };
    Contents { messages: parts.into_iter().map(convert).collect(), deliver_at_ms, recent_deaths, blind_keys }
}

/// Works like [`decode`], and returns the messages as a queue delivers them.
pub(crate) fn decode_for_delivery(entry: &Bytes, queue: &str, expansion: &mut Expansion) -> super::Decoded {
    let contents = decode(entry, queue, expansion);
    super::Decoded {
        messages: contents.messages.into_iter().map(Into::into).collect(),
        deliver_at_ms: contents.deliver_at_ms,
        is_dead_letter: contents.recent_deaths > 0,
    }
}

/// Adds a fact about one delivery to its message.
pub(crate) fn mark(message: contract::Message, mark: Mark) -> contract::Message {
    let (name, number) = match mark {
        Mark::FailedAttempts(count) => ("x-delivery-count", count.into()),
        Mark::StreamOffset(offset) => ("x-stream-offset", offset.cast_signed()),
    };
    Message::from(message).with_header(name, Value::LongLongInt(number)).into()
}

fn message(single: SingleMessageMetadata, body: Bytes, queue: &str) -> Message {
    let find =
        |key: &str| single.properties.iter().find(|property| property.key == key).map(|found| &found.value);
    // A producer of another protocol may have set these properties to anything.
    let short =
        |key| Some(find(key).cloned().unwrap_or_default()).filter(|text| text.len() <= usize::from(u8::MAX));
    let native = || {
        let properties = Bytes::from(BASE64_STANDARD.decode(find(PROPERTIES)?).ok()?);
        Properties::decode(properties.clone()).ok()?.headers().ok()?;
        Some(Message {
            exchange: short(EXCHANGE)?,
            routing_key: short(ROUTING_KEY)?,
            properties,
            body: body.clone(),
        })
    };
    native().unwrap_or_else(|| foreign(single, body, queue, None))
}

fn foreign(single: SingleMessageMetadata, body: Bytes, queue: &str, undecoded: Option<&str>) -> Message {
    let key = single.partition_key.map(|value| KeyValue { key: KEY_HEADER.into(), value });
    let reason = undecoded.map(|reason| KeyValue { key: UNDECODED_HEADER.into(), value: reason.into() });
    let mut headers = Table::default();
    let mut bytes = 0;
    for KeyValue { key, value } in reason.into_iter().chain(key).chain(single.properties) {
        let cost = key.len() + value.len() + 6;
        if bytes + cost > FOREIGN_HEADER_BYTES_MAX {
            headers.insert(OMITTED_HEADER.into(), Value::Boolean(true));
        } else {
            bytes += cost;
            headers.insert(ShortString::truncated(key.replace('\0', " ")), table::text(&value));
        }
    }
    let mut properties = Properties::default();
    properties.set_number(Property::DeliveryMode, PERSISTENT);
    if let Some(event_ms) = single.event_time.filter(|ms| *ms > 0) {
        properties.set_number(Property::Timestamp, event_ms / 1_000);
    }
    if !headers.inner().is_empty() {
        properties.set_headers(&headers).expect("the headers are flat, and their names have no zero byte");
    }
    Message { exchange: String::new(), routing_key: queue.to_owned(), properties: properties.encode(), body }
}

#[cfg(test)]
mod tests {
    use magnetar_proto_base::ids::{EntryId, LedgerId, Position};

    use super::*;

    fn only_message(entry: &Bytes) -> Message {
        let [message] = decode(entry, "q", &mut Expansion::largest()).messages.try_into().unwrap();
        message
    }

    #[test]
    fn a_message_comes_back_from_its_entry_unchanged() {
        // The correlation id is not UTF-8.
        let properties = Bytes::from_static(b"\x04\x00\x02\xff\xfe");
        let message =
            Message { exchange: "x".into(), routing_key: "k".into(), properties, body: "body".into() };
        assert_eq!(only_message(&message.to_entry(&Table::default(), 1, 0)), message);
    }

    #[test]
    fn each_message_of_a_batch_is_in_the_group_of_its_own_key() {
        let single = |key: Option<&str>| {
            (SingleMessageMetadata { partition_key: key.map(Into::into), ..Default::default() }, &b"x"[..])
        };
        let mut payload = bytes::BytesMut::new();
        magnetar_proto_pulsar::batch::encode(
            [Some("a"), None, Some("b")].into_iter().map(single),
            &mut payload,
        );
        let metadata = MessageMetadata { num_messages_in_batch: Some(3), ..Default::default() };
        let position = Position::new(LedgerId(1), EntryId(0));
        let batch = magnetar_broker_message::entry::parse(position, entry::build(&metadata, &payload));
        assert_eq!(groups_of(&batch), [Some(key_hash(b"a")), None, Some(key_hash(b"b"))]);
    }

    #[test]
    fn the_engine_finds_the_priority_and_the_expiration_of_an_entry() {
        for (encoded, expected) in [
            (&b"\x10\x00\x02"[..], (0, None)),
            (b"\x08\x00\x07", (7, None)),
            (b"\x01\x00\x0242", (0, Some(42))),
        ] {
            let message = Message { properties: Bytes::from_static(encoded), ..Message::default() };
            let position = Position::new(LedgerId(1), EntryId(1));
            let found = traits(&magnetar_broker_message::entry::parse(
                position,
                message.to_entry(&Table::default(), 1, 0),
            ));
            assert_eq!((found.priority, found.ttl_ms), expected);
        }
    }

    #[test]
    fn forged_properties_of_another_protocol_become_plain_headers() {
        let properties =
            vec![KeyValue { key: PROPERTIES.into(), value: BASE64_STANDARD.encode(b"\xff\xff") }];
        let message =
            only_message(&entry::build(&MessageMetadata { properties, ..Default::default() }, b"body"));
        assert!(message.decoded_properties().headers().unwrap().contains_key(PROPERTIES));
        assert_eq!((&*message.routing_key, &message.body[..]), ("q", &b"body"[..]));
    }

    #[test]
    fn a_damaged_batch_is_delivered_with_a_mark() {
        let metadata = MessageMetadata { num_messages_in_batch: Some(3), ..Default::default() };
        let message = only_message(&entry::build(&metadata, b"xy"));
        assert!(message.decoded_properties().headers().unwrap().contains_key(UNDECODED_HEADER));
    }
}
