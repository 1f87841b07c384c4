//! Builds entries in the forms that Pulsar's clients send, and takes delivered entries apart.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use magnetar_broker_message::compression::{deflate, inflate};
use magnetar_proto::pulsar::api::{CommandSend, CompressionType, MessageMetadata, SingleMessageMetadata};
use magnetar_proto::pulsar::{batch, entry};
use prost::Message as _;

use crate::clients::{Application, Context};
use crate::dice::Dice;
use crate::history::Message;
use crate::plan::Batching;
use crate::world::now;

/// An entry that waits for its receipt.
pub(super) struct Outgoing {
    pub(super) command: CommandSend,
    pub(super) bytes: Bytes,
    pub(super) messages: Vec<Message>,
}

pub(super) struct EntryBuilder<'a> {
    pub(super) context: &'a Context,
    pub(super) dice: &'a Dice,
    pub(super) application: Application,
    pub(super) producer_name: String,
    pub(super) batching: Batching,
    pub(super) compression: CompressionType,
    pub(super) next_sequence_id: u64,
}

impl EntryBuilder<'_> {
    /// Returns the entries for the application's next burst of messages, in the order of sending.
    pub(super) fn burst(&mut self) -> Vec<Outgoing> {
        let keys = self.application.burst(self.dice);
        let messages: Vec<(u64, String)> = (self.next_sequence_id..).zip(keys).collect();
        self.next_sequence_id += messages.len() as u64;
        match self.batching {
            Batching::Single | Batching::Delayed => {
                messages.iter().map(|(id, key)| self.single(*id, key)).collect()
            }
            Batching::Chunks => messages.iter().flat_map(|(id, key)| self.chunks(*id, key)).collect(),
            Batching::Java { by_key } | Batching::Cpp { by_key } => {
                let mut by_batch_key: BTreeMap<Option<String>, Vec<(u64, String)>> = BTreeMap::new();
                for (id, key) in messages {
                    by_batch_key.entry(by_key.then(|| key.clone())).or_default().push((id, key));
                }
                // Java sends batches in the order of their highest ids, and C++ in the order of their first ids.
                let is_java = matches!(self.batching, Batching::Java { .. });
                let mut batches: Vec<_> = by_batch_key.into_values().collect();
                batches.sort_by_key(|batch| batch[if is_java { batch.len() - 1 } else { 0 }].0);
                batches.iter().map(|batch| self.batch(batch, is_java)).collect()
            }
        }
    }

    fn metadata(&self, sequence_id: u64, key: &str) -> MessageMetadata {
        MessageMetadata {
            producer_name: self.producer_name.clone(),
            sequence_id,
            publish_time: self.context.cluster.clients.unix_ms(),
            partition_key: Some(key.into()),
            ..Default::default()
        }
    }

    fn single(&mut self, sequence_id: u64, key: &str) -> Outgoing {
        let is_delayed = self.batching == Batching::Delayed && self.dice.percent(30);
        let delay: Option<Duration> = is_delayed.then(|| self.dice.millis(1..=20_000));
        let mut metadata = self.metadata(sequence_id, key);
        metadata.deliver_at_time =
            delay.map(|delay| (metadata.publish_time + delay.as_millis() as u64) as i64);
        let not_before = delay.map(|delay| now() + delay);
        let (message, payload) = self.application.create(self.context, self.dice, key, not_before);
        self.finish(metadata, payload, vec![message])
    }

    /// Each chunk is a message of its own in the history, so that a lost or repeated chunk is noticed.
    fn chunks(&mut self, sequence_id: u64, key: &str) -> Vec<Outgoing> {
        let parts: Vec<_> = (0..self.dice.between(2..=3))
            .map(|_| self.application.create(self.context, self.dice, key, None))
            .collect();
        let metadata = MessageMetadata {
            uuid: Some(format!("{}-{sequence_id}", self.producer_name)),
            num_chunks_from_msg: Some(parts.len() as i32),
            total_chunk_msg_size: Some(parts.iter().map(|(_, payload)| payload.len() as i32).sum()),
            ..self.metadata(sequence_id, key)
        };
        let chunk = |((message, payload), id)| {
            self.finish(MessageMetadata { chunk_id: Some(id), ..metadata.clone() }, payload, vec![message])
        };
        parts.into_iter().zip(0..).map(chunk).collect()
    }

    fn batch(&mut self, items: &[(u64, String)], states_highest_id: bool) -> Outgoing {
        let mut payload = BytesMut::new();
        let mut messages = Vec::new();
        for (id, key) in items {
            let (message, bytes) = self.application.create(self.context, self.dice, key, None);
            let single = SingleMessageMetadata {
                partition_key: Some(key.clone()),
                sequence_id: Some(*id),
                ..Default::default()
            };
            batch::encode([(single, &bytes[..])], &mut payload);
            messages.push(message);
        }
        let metadata = MessageMetadata {
            num_messages_in_batch: Some(items.len() as i32),
            highest_sequence_id: items.last().map(|(id, _)| *id).filter(|_| states_highest_id),
            ..self.metadata(items[0].0, &items[0].1)
        };
        self.finish(metadata, payload.freeze(), messages)
    }

    fn finish(&self, mut metadata: MessageMetadata, payload: Bytes, messages: Vec<Message>) -> Outgoing {
        metadata.uncompressed_size = Some(payload.len() as u32);
        metadata.set_compression(self.compression);
        let payload = deflate(self.compression, payload).expect("any payload can be compressed");
        let command = CommandSend {
            sequence_id: metadata.sequence_id,
            highest_sequence_id: metadata.highest_sequence_id,
            num_messages: metadata.num_messages_in_batch,
            is_chunk: metadata.chunk_id.map(|_| true),
            ..Default::default()
        };
        Outgoing { command, bytes: entry::build(&metadata, &payload), messages }
    }
}

/// A delivered entry.
pub(super) struct Incoming {
    pub(super) key: String,
    pub(super) is_batch: bool,
    pub(super) messages: Vec<Message>,
}

/// Returns `None` unless the entry is well formed and holds only payloads that a producer could have made.
pub(super) fn parse(bytes: &Bytes) -> Option<Incoming> {
    let parts = entry::split(bytes).ok()?;
    entry::verify_checksum(&parts.headers_and_payload).ok()?;
    let metadata = MessageMetadata::decode(parts.metadata).ok()?;
    let payload = inflate(metadata.compression(), &parts.payload, metadata.uncompressed_size())?;
    let messages = match metadata.num_messages_in_batch {
        None => vec![Message::parse(metadata.partition_key(), &payload)?],
        Some(count) => batch::decode(payload, count as u32)
            .map(|item| {
                item.ok().and_then(|(single, payload)| Message::parse(single.partition_key(), &payload))
            })
            .collect::<Option<_>>()?,
    };
    let is_batch = metadata.num_messages_in_batch.is_some();
    Some(Incoming { key: metadata.partition_key().into(), is_batch, messages })
}
