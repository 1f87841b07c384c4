//! Builds entries in the forms that Pulsar's clients send, and takes delivered entries apart.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use magnetar_broker_message::compression::{deflate, inflate};
use magnetar_proto_pulsar::api::{CommandSend, KeyValue, MessageMetadata, SingleMessageMetadata};
use magnetar_proto_pulsar::{batch, entry};
use magnetar_test_history::Message;
use prost::Message as _;

use super::transaction::Open;
use crate::clients::Context;
use crate::clients::application::Application;
use crate::content::{Content, LABEL};
use crate::dice::Dice;
use crate::plan::{Batching, PulsarProducer};
use crate::world::now;

/// The property in which a replicator states an entry's position in the source cluster.
const SOURCE_POSITION: &str = "__MSG_PROP_REPL_SOURCE_POSITION";
/// The number of producers whose messages a replicator forwards, and the entries in each of the source's ledgers.
const SOURCE_PRODUCERS: usize = 3;
const SOURCE_LEDGER_ENTRIES: u64 = 200;

/// An entry that waits for its receipt.
pub(super) struct Outgoing {
    pub(super) command: CommandSend,
    pub(super) bytes: Bytes,
    pub(super) messages: Vec<Message>,
}

/// A message with its sequence id.
type Numbered = (u64, Content);

pub(super) struct EntryBuilder<'a> {
    pub(super) context: &'a Context,
    pub(super) dice: &'a Dice,
    pub(super) application: Application<'a>,
    pub(super) producer_name: String,
    pub(super) client: PulsarProducer,
    pub(super) next_sequence_id: u64,
    /// All messages so far, by their numbers.
    pub(super) sent: Vec<Numbered>,
    /// The transaction of the entries that are built now.
    pub(super) transaction: Option<Open>,
}

impl EntryBuilder<'_> {
    /// Returns the entries for the application's next burst of messages, in the order of sending.
    pub(super) fn burst(&mut self) -> Vec<Outgoing> {
        let mut drafts: Vec<(u64, String)> =
            (self.next_sequence_id..).zip(self.application.burst()).collect();
        self.next_sequence_id += drafts.len() as u64;
        let dice = self.dice;
        match self.client.batching {
            Batching::Single | Batching::Replicator => {
                drafts.iter().map(|draft| self.new_single(draft, false)).collect()
            }
            Batching::Delayed => {
                drafts.iter().map(|draft| self.new_single(draft, dice.percent(30))).collect()
            }
            Batching::Go => {
                let count = drafts.len();
                drafts.swap(dice.index(count), dice.index(count));
                drafts.iter().map(|draft| self.new_single(draft, false)).collect()
            }
            Batching::Chunks => drafts.iter().flat_map(|draft| self.new_chunks(draft)).collect(),
            Batching::CppWithDelays => {
                let delayed = dice.percent(50).then(|| drafts.remove(dice.index(drafts.len())));
                let mut entries = Vec::from_iter(delayed.map(|draft| self.new_single(&draft, true)));
                entries.extend((!drafts.is_empty()).then(|| self.new_batch(&drafts)));
                entries
            }
            Batching::Java { by_key } | Batching::Cpp { by_key } => {
                let mut by_batch_key: BTreeMap<Option<String>, Vec<(u64, String)>> = BTreeMap::new();
                for (id, key) in drafts {
                    by_batch_key.entry(by_key.then(|| key.clone())).or_default().push((id, key));
                }
                // Java sends batches in the order of their highest ids, and C++ in the order of their first ids.
                let mut batches: Vec<_> = by_batch_key.into_values().collect();
                batches.sort_by_key(|batch| batch[if self.is_java() { batch.len() - 1 } else { 0 }].0);
                batches.iter().map(|batch| self.new_batch(batch)).collect()
            }
        }
    }

    /// Returns new entries for the messages from number `checkpoint` on, followed by some new messages.
    pub(super) fn replay(&mut self, checkpoint: u64) -> Vec<Outgoing> {
        if !self.application.is_finished() {
            self.burst();
        }
        let messages = &self.sent[checkpoint as usize..];
        if self.client.batching == Batching::Single {
            return messages.iter().map(|message| self.single(message, None)).collect();
        }
        messages.chunks(1 + self.dice.index(12)).map(|batch| self.batch(batch)).collect()
    }

    fn is_java(&self) -> bool {
        matches!(self.client.batching, Batching::Java { .. })
    }

    fn create(&mut self, (sequence_id, key): &(u64, String), delay: Option<Duration>) -> Numbered {
        let may_be_tombstone = self.client.batching != Batching::Chunks;
        let content = self.application.create(key, may_be_tombstone, delay.map(|delay| now() + delay));
        self.sent.push((*sequence_id, content.clone()));
        (*sequence_id, content)
    }

    fn metadata(&self, (sequence_id, content): &Numbered) -> MessageMetadata {
        MessageMetadata {
            producer_name: self.producer_name.clone(),
            sequence_id: *sequence_id,
            publish_time: self.context.cluster.clients.unix_ms(),
            partition_key: Some(content.key.clone()),
            properties: properties(content),
            ..Default::default()
        }
    }

    fn new_single(&mut self, draft: &(u64, String), is_delayed: bool) -> Outgoing {
        let delay = is_delayed.then(|| self.dice.millis(1..=20_000).min(self.longest_delay()));
        let message = self.create(draft, delay);
        self.single(&message, delay)
    }

    /// Returns a delay that the broker accepts, because the message is due well before it expires.
    fn longest_delay(&self) -> Duration {
        let topic = &self.context.plan.topics[self.application.plan.topic];
        topic.message_ttl.map_or(Duration::MAX, |ttl| ttl / 2)
    }

    fn single(&self, message: &Numbered, delay: Option<Duration>) -> Outgoing {
        let mut metadata = self.metadata(message);
        metadata.deliver_at_time =
            delay.map(|delay| (metadata.publish_time + delay.as_millis() as u64) as i64);
        if self.client.batching == Batching::Replicator {
            let number = message.0;
            let source = self.dice.index(SOURCE_PRODUCERS) as u64;
            let position = format!("{}:{}", number / SOURCE_LEDGER_ENTRIES, number % SOURCE_LEDGER_ENTRIES);
            metadata.properties.push(KeyValue { key: SOURCE_POSITION.into(), value: position });
            metadata.replicated_from = Some(format!("cluster-{}", self.application.step));
            metadata.producer_name = format!("source-{source}");
            metadata.sequence_id = number + source * 1_000;
        }
        self.finish(metadata, message.1.value(), vec![message.1.message])
    }

    /// Each chunk is a message of its own in the history, so that a lost or repeated chunk is noticed.
    fn new_chunks(&mut self, draft: &(u64, String)) -> Vec<Outgoing> {
        let parts = Vec::from_iter((0..self.dice.between(2..=3)).map(|_| self.create(draft, None)));
        let chunk = |(part, chunk_id): (&Numbered, i32)| {
            let metadata = MessageMetadata {
                uuid: Some(format!("{}-{}", self.producer_name, part.0)),
                num_chunks_from_msg: Some(parts.len() as i32),
                total_chunk_msg_size: Some(parts.iter().map(|(_, content)| content.size as i32).sum()),
                chunk_id: Some(chunk_id),
                ..self.metadata(part)
            };
            self.finish(metadata, part.1.value(), vec![part.1.message])
        };
        parts.iter().zip(0..).map(chunk).collect()
    }

    fn new_batch(&mut self, drafts: &[(u64, String)]) -> Outgoing {
        let messages = Vec::from_iter(drafts.iter().map(|draft| self.create(draft, None)));
        self.batch(&messages)
    }

    fn batch(&self, messages: &[Numbered]) -> Outgoing {
        let mut payload = BytesMut::new();
        for (id, content) in messages {
            let single = SingleMessageMetadata {
                partition_key: Some(content.key.clone()),
                sequence_id: Some(*id),
                properties: properties(content),
                ..Default::default()
            };
            batch::encode([(single, &content.value()[..])], &mut payload);
        }
        let first = messages[0].0;
        let last = messages[messages.len() - 1].0;
        let (sequence_id, highest_sequence_id) = match self.client.batching {
            Batching::Java { by_key: true } => (last, None),
            Batching::Java { by_key: false } => (first, Some(last)),
            _ => (first, None),
        };
        let metadata = MessageMetadata {
            num_messages_in_batch: Some(messages.len() as i32),
            sequence_id,
            highest_sequence_id,
            properties: Vec::new(),
            ..self.metadata(&messages[0])
        };
        self.finish(metadata, payload.freeze(), messages.iter().map(|(_, content)| content.message).collect())
    }

    fn finish(&self, mut metadata: MessageMetadata, payload: Bytes, messages: Vec<Message>) -> Outgoing {
        metadata.uncompressed_size = Some(payload.len() as u32);
        metadata.txnid_most_bits = self.transaction.and_then(|open| open.most_bits);
        metadata.txnid_least_bits = self.transaction.and_then(|open| open.least_bits);
        metadata.set_compression(self.client.compression);
        let payload = deflate(self.client.compression, payload).expect("any payload can be compressed");
        let command = CommandSend {
            sequence_id: metadata.sequence_id,
            highest_sequence_id: metadata.highest_sequence_id,
            num_messages: metadata.num_messages_in_batch,
            is_chunk: metadata.chunk_id.map(|_| true),
            txnid_most_bits: metadata.txnid_most_bits,
            txnid_least_bits: metadata.txnid_least_bits,
            ..Default::default()
        };
        Outgoing { command, bytes: entry::build(&metadata, &payload), messages }
    }
}

fn properties(content: &Content) -> Vec<KeyValue> {
    vec![KeyValue { key: LABEL.into(), value: content.label() }]
}

/// A delivered entry.
pub(super) struct Incoming {
    pub(super) key: String,
    pub(super) is_batch: bool,
    /// The messages by index. `None` marks one that compaction has removed.
    pub(super) messages: Vec<Option<Message>>,
}

/// Returns `None` unless the entry is well formed and holds only messages that a producer could have made.
pub(super) fn parse(bytes: &Bytes) -> Option<Incoming> {
    let parts = entry::split(bytes).ok()?;
    entry::verify_checksum(&parts.headers_and_payload).ok()?;
    let metadata = MessageMetadata::decode(parts.metadata).ok()?;
    let payload = inflate(metadata.compression(), &parts.payload, metadata.uncompressed_size())?;
    let identify = |key: &str, properties: &[KeyValue], value: &[u8]| {
        Content::parse(key, &properties.iter().find(|property| property.key == LABEL)?.value, value)
    };
    let messages = match metadata.num_messages_in_batch {
        None => vec![Some(identify(metadata.partition_key(), &metadata.properties, &payload)?)],
        Some(count) => batch::decode(payload, count as u32)
            .map(|item| match item.ok()? {
                (single, _) if single.compacted_out() => Some(None),
                (single, value) => identify(single.partition_key(), &single.properties, &value).map(Some),
            })
            .collect::<Option<_>>()?,
    };
    let is_batch = metadata.num_messages_in_batch.is_some();
    // The broker spreads single messages without a key by their producer and their sequence id.
    let key = match &metadata.partition_key {
        None if !is_batch => format!("{}-{}", metadata.producer_name, metadata.sequence_id),
        _ => metadata.partition_key().into(),
    };
    Some(Incoming { key, is_batch, messages })
}
