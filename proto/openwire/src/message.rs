//! Defines a message, and converts the body of a text message.

use std::borrow::Cow;

use bytes::{BufMut, Bytes, BytesMut};

use crate::commands::{DestinationInfo, Head};
use crate::field::{Field, Fields, Reader, Writer, nested, structs};
use crate::ids::{BrokerId, ConsumerId, Destination, MessageId, ProducerId, TransactionId};
use crate::{Malformed, VERSION_MAX};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum MessageKind {
    /// A message without a body.
    #[default]
    Plain,
    Bytes,
    Map,
    Object,
    Stream,
    Text,
    /// A message whose body is stored elsewhere.
    Blob(Box<Blob>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    pub kind: MessageKind,
    pub fields: MessageFields,
}

structs! {
    MessageFields {
        producer: Option<ProducerId>,
        destination: Option<Destination>,
        transaction: Option<TransactionId>,
        original_destination: Option<Destination>,
        id: Option<MessageId>,
        original_transaction: Option<TransactionId>,
        group: Option<String>,
        group_sequence: i32,
        correlation_id: Option<String>,
        is_persistent: bool,
        /// The time at which the message expires, in ms since 1970, or 0.
        expiration_ms: i64,
        priority: i8,
        reply_to: Option<Destination>,
        timestamp_ms: i64,
        jms_type: Option<String>,
        content: Option<Bytes>,
        /// The encoded [`Map`](crate::Map) of the properties.
        properties: Option<Bytes>,
        /// The subject of an advisory message.
        advisory: Option<Box<Advisory>>,
        target_consumer: Option<ConsumerId>,
        /// Whether the content is zlib data. In a bytes message, the original length precedes that.
        is_compressed: bool,
        redelivery_count: i32,
        broker_path: Option<Vec<BrokerId>>,
        arrival_ms: i64,
        user_id: Option<String>,
        is_from_bridge: bool,
        is_droppable: bool,
        cluster: Option<Vec<BrokerId>>,
        broker_in_ms: i64,
        broker_out_ms: i64,
        is_first_of_group: bool where since 10,
    }

    Blob {
        url: Option<String>,
        mime_type: Option<String>,
        is_deleted_by_broker: bool,
    }

    /// A `DestinationInfo` within a message.
    Advisory {
        head: Head,
        info: DestinationInfo,
    }
}

nested! {
    Advisory = 8,
}

impl Message {
    pub(crate) fn type_byte(&self) -> u8 {
        match self.kind {
            MessageKind::Plain => 23,
            MessageKind::Bytes => 24,
            MessageKind::Map => 25,
            MessageKind::Object => 26,
            MessageKind::Stream => 27,
            MessageKind::Text => 28,
            MessageKind::Blob(_) => 29,
        }
    }

    /// Reads the fields that follow a message's type byte and its head.
    pub(crate) fn get_body(type_byte: u8, reader: &mut Reader) -> Result<Message, Malformed> {
        let mut kind = match type_byte {
            23 => MessageKind::Plain,
            24 => MessageKind::Bytes,
            25 => MessageKind::Map,
            26 => MessageKind::Object,
            27 => MessageKind::Stream,
            28 => MessageKind::Text,
            29 => MessageKind::Blob(Box::default()),
            other => return Err(Malformed::UnexpectedType(other)),
        };
        let fields = MessageFields::get_fields(reader)?;
        if let MessageKind::Blob(blob) = &mut kind {
            **blob = Blob::get_fields(reader)?;
        }
        Ok(Message { kind, fields })
    }

    pub(crate) fn put_body(&self, writer: &mut Writer<'_>) {
        self.fields.put_fields(writer);
        if let MessageKind::Blob(blob) = &self.kind {
            blob.put_fields(writer);
        }
    }

    /// Encodes the message by itself in version 12, as a broker stores it.
    pub fn encode(&self) -> BytesMut {
        let mut out = BytesMut::with_capacity(512);
        self.put(&mut Writer::new(&mut out, VERSION_MAX));
        out
    }

    pub fn decode(encoded: Bytes) -> Result<Message, Malformed> {
        Reader { rest: encoded, version: VERSION_MAX }.get()
    }
}

/// A message within a dispatch has the head of a command, which means nothing there.
impl Field for Message {
    fn get(reader: &mut Reader) -> Result<Self, Malformed> {
        let type_byte = reader.get()?;
        reader.get::<Head>()?;
        Message::get_body(type_byte, reader)
    }

    fn put(&self, writer: &mut Writer<'_>) {
        self.type_byte().put(writer);
        Head::default().put(writer);
        self.put_body(writer);
    }
}

/// Returns the text of a text message's uncompressed content in UTF-8. Returns `None` if the text is null or not valid Unicode.
pub fn text_of_content(content: &Bytes) -> Option<Bytes> {
    let mut reader = Reader { rest: content.clone(), version: VERSION_MAX };
    let encoded = reader.get::<Bytes>().ok().filter(|_| reader.rest.is_empty())?;
    match cesu8::from_java_cesu8(&encoded).ok()? {
        Cow::Borrowed(_) => Some(encoded),
        Cow::Owned(text) => Some(text.into()),
    }
}

/// Returns whether the text of a content is in plain UTF-8 where Java's modified UTF-8 differs, as the C++ client sends it.
/// Java's form has neither a zero byte nor a sequence of four bytes.
pub fn is_plain_utf8(content: &[u8]) -> bool {
    let text = content.get(size_of::<u32>()..).unwrap_or_default();
    text.contains(&0) || (!text.is_ascii() && text.iter().any(|byte| *byte >= 0xf0))
}

/// Returns the content of a text message in Java's modified UTF-8.
pub fn content_of_text(text: &str) -> Bytes {
    content_of_encoded_text(&cesu8::to_java_cesu8(text))
}

/// Returns the content of a text message with exactly these bytes.
pub fn content_of_encoded_text(encoded: &[u8]) -> Bytes {
    let mut content = BytesMut::with_capacity(4 + encoded.len());
    content.put_u32(encoded.len() as u32);
    content.put_slice(encoded);
    content.freeze()
}
