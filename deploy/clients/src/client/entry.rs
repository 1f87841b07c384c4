//! Decodes delivered entries into messages, and decides which of them may be acknowledged. No IO.
//!
//! A consumer acknowledges only an [`Ack`], and only [`Decoded::hand_over`] creates one. It covers exactly the messages
//! that the caller has accepted, so no caller can acknowledge a message that it has not seen or has failed to write.

use bytes::Bytes;
use magnetar_broker_message::{compression, contents, conversion};
use magnetar_proto_pulsar::api::{CompressionType, MessageIdData};
use magnetar_proto_pulsar::message::Summary;
use magnetar_proto_pulsar::{batch, entry, message};

use super::ClientError;
use super::connection::Delivery;

/// One stored entry: a message, a batch or a chunk.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) id: MessageIdData,
    /// Bit i is 1 if message i of the batch is unacknowledged. An empty set means that all are unacknowledged.
    ack_set: Vec<i64>,
    pub(super) summary: Summary,
    pub(super) payload: Bytes,
    /// The ids of the earlier chunks, if the payload was joined from chunks.
    pub(super) chunk_ids: Vec<MessageIdData>,
}

/// One message of an entry.
#[derive(Debug)]
pub struct Received {
    pub key: Option<String>,
    pub payload: Bytes,
    /// The message's position in its batch.
    index: u32,
}

/// The unacknowledged messages of an entry that was decoded completely.
#[derive(Debug)]
pub struct Decoded {
    id: MessageIdData,
    chunk_ids: Vec<MessageIdData>,
    batch_size: u32,
    messages: Vec<Received>,
}

/// The permission to acknowledge messages that were handed over. It is empty if there were none.
#[derive(Debug)]
#[must_use]
pub struct Ack(Vec<MessageIdData>);

/// The result of [`Decoded::hand_over`].
pub struct HandedOver<E> {
    pub ack: Ack,
    /// Number of messages that were accepted.
    pub count: u64,
    /// The error for the first message that was not accepted.
    pub failure: Option<E>,
}

impl Entry {
    /// Verifies the checksum of a delivered entry, and parses its metadata.
    pub(super) fn parse(Delivery { command, entry }: Delivery) -> Result<Self, ClientError> {
        let id = command.message_id;
        let damaged = |cause: String| unreadable(&id, format!("is damaged ({cause})"));
        let parts = entry::split(&entry).map_err(|error| damaged(error.to_string()))?;
        entry::verify_checksum(&parts.headers_and_payload).map_err(|error| damaged(error.to_string()))?;
        let summary = message::summarize(&parts.metadata).map_err(|error| damaged(error.to_string()))?;
        if summary.producer_name == conversion::PRODUCER
            && !summary.is_batch
            && contents::open(&entry).is_ok_and(|(metadata, _)| conversion::is_raw_batch(&metadata))
        {
            return Err(unreadable(&id, "is a Kafka batch that is damaged or too large to convert"));
        }
        Ok(Self { id, ack_set: command.ack_set, summary, payload: parts.payload, chunk_ids: Vec::new() })
    }

    /// Returns the number of permits that the delivery has used, which is one for each unacknowledged message.
    pub(super) fn permits(&self) -> u32 {
        if self.ack_set.is_empty() {
            return self.summary.num_messages;
        }
        self.ack_set.iter().map(|word| word.count_ones()).sum::<u32>().min(self.summary.num_messages)
    }

    fn is_unacknowledged(&self, index: u32) -> bool {
        let word = self.ack_set.get((index / 64) as usize).copied();
        self.ack_set.is_empty() || word.is_some_and(|word| (word >> (index % 64)) & 1 == 1)
    }

    /// Decompresses the entry and splits it into messages. The payload of a chunked message must have been joined.
    pub(super) fn decode(self) -> Result<Decoded, ClientError> {
        let plain = self.plain_payload()?;
        let mut messages = Vec::new();
        if self.summary.is_batch {
            for (index, item) in (0..).zip(batch::decode(plain, self.summary.num_messages)) {
                let (metadata, payload) =
                    item.map_err(|error| unreadable(&self.id, format!("is a damaged batch ({error})")))?;
                // Compaction leaves an empty placeholder for each message that it removes.
                if self.is_unacknowledged(index) && !metadata.compacted_out() {
                    messages.push(Received { key: metadata.partition_key, payload, index });
                }
            }
        } else {
            let key = self.summary.partition_key.map(|key| String::from_utf8_lossy(&key).into_owned());
            messages.push(Received { key, payload: plain, index: 0 });
        }
        Ok(Decoded {
            id: self.id,
            chunk_ids: self.chunk_ids,
            batch_size: self.summary.num_messages,
            messages,
        })
    }

    fn plain_payload(&self) -> Result<Bytes, ClientError> {
        if self.summary.is_encrypted {
            return Err(unreadable(&self.id, "is encrypted, so only a client with its key can read it"));
        }
        let Ok(codec) = CompressionType::try_from(self.summary.compression) else {
            let number = self.summary.compression;
            return Err(unreadable(&self.id, format!("is compressed with the unknown codec {number}")));
        };
        compression::inflate(codec, &self.payload, self.summary.uncompressed_size).ok_or_else(|| {
            let mebibytes = compression::INFLATED_BYTES_MAX >> 20;
            let reason = format!("cannot be decompressed, because it is damaged or exceeds {mebibytes} MiB");
            unreadable(&self.id, reason)
        })
    }
}

impl Decoded {
    /// Passes up to `limit` messages to `accept`, in order, and stops at its first error.
    pub fn hand_over<E>(
        self,
        limit: u64,
        mut accept: impl FnMut(&Received) -> Result<(), E>,
    ) -> HandedOver<E> {
        let mut count = 0;
        let mut failure = None;
        for message in self.messages.iter().take(usize::try_from(limit).unwrap_or(usize::MAX)) {
            if let Err(error) = accept(message) {
                failure = Some(error);
                break;
            }
            count += 1;
        }
        HandedOver { ack: self.ack_of_first(count), count: count as u64, failure }
    }

    fn ack_of_first(self, count: usize) -> Ack {
        let remaining = &self.messages[count..];
        if remaining.is_empty() {
            let mut ids = self.chunk_ids;
            ids.push(self.id);
            return Ack(ids);
        }
        // The entries of a chunked message can only be acknowledged together.
        if count == 0 || !self.chunk_ids.is_empty() {
            return Ack(Vec::new());
        }
        let mut ack_set = vec![0_i64; self.batch_size.div_ceil(64) as usize];
        for message in remaining {
            ack_set[(message.index / 64) as usize] |= 1 << (message.index % 64);
        }
        Ack(vec![MessageIdData { ack_set, batch_size: i32::try_from(self.batch_size).ok(), ..self.id }])
    }
}

impl Ack {
    pub(super) fn into_ids(self) -> Vec<MessageIdData> {
        self.0
    }
}

pub(super) fn unreadable(id: &MessageIdData, reason: impl Into<String>) -> ClientError {
    ClientError::Unreadable { id: format!("{}:{}", id.ledger_id, id.entry_id), reason: reason.into() }
}

#[cfg(test)]
pub(super) mod tests {
    use bytes::BytesMut;
    use magnetar_proto_pulsar::api::{
        CommandMessage, EncryptionKeys, MessageMetadata, SingleMessageMetadata,
    };

    use super::*;

    pub(in crate::client) fn delivery(entry_id: u64, metadata: &MessageMetadata, payload: &[u8]) -> Delivery {
        let message_id = MessageIdData { entry_id, ..Default::default() };
        let command = CommandMessage { message_id, ..Default::default() };
        Delivery { command, entry: entry::build(metadata, payload) }
    }

    /// Returns a batch in which compaction has removed the second message.
    fn batch_of(count: i32, ack_set: Vec<i64>) -> Decoded {
        let single = |index| SingleMessageMetadata { compacted_out: Some(index == 1), ..Default::default() };
        let mut body = BytesMut::new();
        batch::encode((0..count).map(|index| (single(index), &b"x"[..])), &mut body);
        let metadata = MessageMetadata { num_messages_in_batch: Some(count), ..Default::default() };
        let mut delivery = delivery(1, &metadata, &body);
        delivery.command.ack_set = ack_set;
        Entry::parse(delivery).unwrap().decode().unwrap()
    }

    /// Returns the ack sets that result if the writer fails after `writable` messages.
    fn ack_sets(decoded: Decoded, limit: u64, mut writable: u64) -> Vec<Vec<i64>> {
        let handed =
            decoded.hand_over(limit, |_| writable.checked_sub(1).map(|left| writable = left).ok_or(()));
        handed.ack.into_ids().into_iter().map(|id| id.ack_set).collect()
    }

    #[test]
    fn an_acknowledgement_covers_only_the_messages_that_were_accepted() {
        assert_eq!(ack_sets(batch_of(70, vec![]), 68, 100), [[0, 1 << 5]]);
        assert_eq!(ack_sets(batch_of(70, vec![]), 69, 100), [[0; 0]]);
        assert_eq!(ack_sets(batch_of(70, vec![0b1010_1000, 0b11]), 100, 2), [[0b1000_0000, 0b11]]);
        assert!(ack_sets(batch_of(70, vec![]), 100, 0).is_empty());
    }

    #[test]
    fn an_entry_that_cannot_be_decoded_is_an_error_with_its_cause() {
        let plain = MessageMetadata::default;
        let encrypted = MessageMetadata { encryption_keys: vec![EncryptionKeys::default()], ..plain() };
        let mut corrupt = delivery(7, &plain(), b"text");
        corrupt.entry = [&corrupt.entry[..], b"!"].concat().into();
        let with = |metadata| delivery(7, &metadata, b"text");
        for (delivery, reason) in [
            (corrupt, "is damaged"),
            (with(encrypted), "is encrypted"),
            (with(MessageMetadata { compression: Some(9), ..plain() }), "is compressed with the unknown"),
            (with(MessageMetadata { compression: Some(3), ..plain() }), "cannot be decompressed"),
            (with(MessageMetadata { num_messages_in_batch: Some(2), ..plain() }), "is a damaged batch"),
        ] {
            let error = Entry::parse(delivery).and_then(Entry::decode).unwrap_err().to_string();
            assert!(error.starts_with(&format!("message 0:7 {reason}")), "{error}");
        }
    }
}
