//! Encodes and decodes messages as a pull returns them, the batches of a send, and the ids that a broker gives out.

use std::fmt::Write;
use std::net::{Ipv4Addr, SocketAddrV4};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use magnetar_proto_base::checksum::crc32;

use crate::properties::{self, Properties};
use crate::{Malformed, take, text};

/// Maximum length of a topic's name in bytes.
pub const TOPIC_BYTES_MAX: usize = 127;
pub const NO_HOST: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);

const MAGIC: u32 = 0xdaa3_20a7;
/// The size of a message without its body, its topic and its properties.
const FIXED_BYTES: usize = 91;
const ID_BYTES: usize = 32;

/// The bits of a send's `sysFlag`.
pub mod system_flag {
    pub const COMPRESSED: u32 = 1;
    pub const TRANSACTION_STATE: u32 = 12;
    pub const HALF: u32 = 4;
    pub const COMMITTED: u32 = 8;
    pub const ROLLED_BACK: u32 = 12;
    pub const CODEC: u32 = 7 << 8;
    pub const LZ4: u32 = 1 << 8;
    pub const ZSTD: u32 = 2 << 8;
}

/// The part of a message that does not depend on where it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// A number that belongs to the application.
    pub flag: i32,
    pub born_ms: u64,
    pub born_host: SocketAddrV4,
    pub stored_ms: u64,
    /// Number of times that consumers have failed to process the message.
    pub retries: u32,
    pub properties: Properties,
    pub body: Bytes,
}

impl Default for Message {
    fn default() -> Self {
        Message {
            flag: 0,
            born_ms: 0,
            born_host: NO_HOST,
            stored_ms: 0,
            retries: 0,
            properties: Properties::default(),
            body: Bytes::new(),
        }
    }
}

/// The place of a stored message, as a client sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place<T = String> {
    pub topic: T,
    pub queue: u32,
    pub offset: u64,
    /// The number by which a client refers to the message without naming its queue.
    pub physical_offset: u64,
    pub host: SocketAddrV4,
}

/// Returns the broker's id of a message.
pub fn id(host: SocketAddrV4, physical_offset: u64) -> String {
    let mut id = String::with_capacity(ID_BYTES);
    write!(id, "{:08X}{:08X}{physical_offset:016X}", host.ip().to_bits(), host.port())
        .expect("writing to a string cannot fail");
    id
}

impl Message {
    /// Appends the message. Its topic and its properties must be within their limits, or a client could not decode it.
    pub fn put(&self, place: &Place<&str>, out: &mut BytesMut) {
        let property_bytes = self.properties.encoded_bytes();
        assert!(
            place.topic.len() <= TOPIC_BYTES_MAX && property_bytes <= properties::BYTES_MAX,
            "the message must fit its encoding"
        );
        let put_host = |out: &mut BytesMut, host: SocketAddrV4| {
            out.put_u64(u64::from(host.ip().to_bits()) << 32 | u64::from(host.port()))
        };
        let size = FIXED_BYTES + self.body.len() + place.topic.len() + property_bytes;
        out.reserve(size);
        for number in [
            size as u32,
            MAGIC,
            crc32(&self.body) & i32::MAX.cast_unsigned(),
            place.queue,
            self.flag.cast_unsigned(),
        ] {
            out.put_u32(number);
        }
        out.put_u64(place.offset);
        out.put_u64(place.physical_offset);
        // No system flag is set, because the body is not compressed and both hosts have IPv4 addresses.
        out.put_u32(0);
        out.put_u64(self.born_ms);
        put_host(out, self.born_host);
        out.put_u64(self.stored_ms);
        put_host(out, place.host);
        out.put_u32(self.retries);
        // This is the offset of the half message, which no client reads.
        out.put_u64(0);
        out.put_u32(self.body.len() as u32);
        out.put_slice(&self.body);
        out.put_u8(place.topic.len() as u8);
        out.put_slice(place.topic.as_bytes());
        out.put_u16(property_bytes as u16);
        for part in self.properties.encoded_parts() {
            out.put_slice(part.as_bytes());
        }
    }

    /// Decodes what [`Self::put`] has appended.
    pub fn decode_all(mut input: Bytes) -> Result<Vec<(Place, Message)>, Malformed> {
        let host = |input: &mut Bytes| {
            input
                .try_get_u64()
                .map(|bits| SocketAddrV4::new(Ipv4Addr::from_bits((bits >> 32) as u32), bits as u16))
        };
        let mut messages = Vec::new();
        while input.has_remaining() {
            take(&mut input, 12)?;
            let queue = input.try_get_u32()?;
            let flag = input.try_get_i32()?;
            let offset = input.try_get_u64()?;
            let physical_offset = input.try_get_u64()?;
            take(&mut input, 4)?;
            let born_ms = input.try_get_u64()?;
            let born_host = host(&mut input)?;
            let stored_ms = input.try_get_u64()?;
            let host = host(&mut input)?;
            let retries = input.try_get_u32()?;
            let _ = input.try_get_u64()?;
            let length = input.try_get_u32()?;
            let body = take(&mut input, length as usize)?;
            let length = input.try_get_u8()?;
            let topic = text(&take(&mut input, length.into())?)?.to_owned();
            let properties = take_properties(&mut input)?;
            messages.push((
                Place { topic, queue, offset, physical_offset, host },
                Message { flag, born_ms, born_host, stored_ms, retries, properties, body },
            ));
        }
        Ok(messages)
    }

    /// Decodes the body of a batch send. Each message has only its flag, its properties and its body.
    pub fn decode_batch(mut input: Bytes, count_max: usize) -> Result<Vec<Message>, Malformed> {
        let mut messages = Vec::new();
        while input.has_remaining() {
            if messages.len() == count_max {
                return Err(Malformed("a batch with that many messages"));
            }
            take(&mut input, 12)?;
            let flag = input.try_get_i32()?;
            let length = input.try_get_u32()?;
            let body = take(&mut input, length as usize)?;
            messages.push(Message {
                flag,
                body,
                properties: take_properties(&mut input)?,
                ..Message::default()
            });
        }
        Ok(messages)
    }
}

fn take_properties(input: &mut Bytes) -> Result<Properties, Malformed> {
    let length = input.try_get_u16()?;
    Ok(Properties::decode(text(&take(input, length.into())?)?))
}
