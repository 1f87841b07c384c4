//! Implements a consumer of one subscription: it grants permits, receives entries and sends acknowledgements.
//!
//! `client consume` and `perf consume` each own their consumers from a single task. Payloads are not
//! interpreted.

use bytes::Bytes;
use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::command_ack::AckType;
use magnetar_proto_pulsar::api::command_subscribe::InitialPosition;
pub(crate) use magnetar_proto_pulsar::api::command_subscribe::SubType;
use magnetar_proto_pulsar::api::{
    CommandAck, CommandCloseConsumer, CommandFlow, CommandSubscribe, CompressionType, MessageIdData,
};
use magnetar_proto_pulsar::message::Summary;
use magnetar_proto_pulsar::{batch, entry, message};
use tokio::sync::mpsc;

use super::ClientError;
use super::connection::{Connection, Delivery};

/// Maximum number of acknowledgements in one ACK command. Keeps the command well below the frame size limit.
const ACKS_MAX: usize = 1000;

/// The parameters of a subscribe request.
#[derive(Clone, Debug)]
pub(crate) struct Subscribe {
    pub(crate) topic: String,
    pub(crate) subscription: String,
    pub(crate) kind: SubType,
    /// Whether a new subscription starts at the topic's first message instead of after its last.
    pub(crate) from_earliest: bool,
    /// Receiver queue size: the maximum number of prefetched messages. Must be above 0.
    pub(crate) queue: u32,
}

/// A consumer attached to one subscription of one topic or partition.
pub(crate) struct Consumer {
    connection: Connection,
    id: u64,
    queue: u32,
    /// Number of messages received since the last FLOW command.
    used: u32,
    acks: Vec<MessageIdData>,
    deliveries: mpsc::UnboundedReceiver<Delivery>,
}

/// One stored entry: a message or a batch.
#[derive(Debug)]
pub(crate) struct Entry {
    id: MessageIdData,
    ack_set: Vec<i64>,
    summary: Summary,
    payload: Bytes,
}

/// One message of an entry.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Received {
    pub(crate) key: Option<String>,
    pub(crate) payload: Bytes,
}

impl Consumer {
    pub(super) async fn subscribe(connection: Connection, wanted: Subscribe) -> Result<Self, ClientError> {
        let id = connection.next_id();
        let deliveries = connection.register_consumer(id);
        let position = if wanted.from_earliest { InitialPosition::Earliest } else { InitialPosition::Latest };
        let ask = |request_id| {
            Command::Subscribe(Box::new(CommandSubscribe {
                topic: wanted.topic,
                subscription: wanted.subscription,
                sub_type: wanted.kind as i32,
                consumer_id: id,
                request_id,
                initial_position: Some(position as i32),
                ..Default::default()
            }))
        };
        connection.request(ask).await?;
        let consumer = Self { connection, id, queue: wanted.queue, used: 0, acks: Vec::new(), deliveries };
        consumer.flow(wanted.queue);
        Ok(consumer)
    }

    /// Returns the next entry after verifying its checksum, and grants new permits when half are used.
    /// Cancel-safe.
    pub(crate) async fn receive(&mut self) -> Result<Entry, ClientError> {
        let Some(delivery) = self.deliveries.recv().await else {
            return Err(self.connection.closed().unwrap_or_else(|| ClientError::Closed("consumer".into())));
        };
        let entry = Entry::parse(delivery)?;
        self.used += entry.count();
        if self.used * 2 >= self.queue {
            self.flow(self.used);
            self.used = 0;
        }
        Ok(entry)
    }

    /// Queues the acknowledgement of a whole entry. It is sent by the next [`Consumer::flush_acks`] at the
    /// latest.
    pub(crate) fn ack(&mut self, entry: &Entry) {
        self.acks.push(entry.id.clone());
        if self.acks.len() >= ACKS_MAX {
            self.flush_acks();
        }
    }

    /// Queues an acknowledgement of only the first `messages` messages of an entry. The remaining messages
    /// are redelivered to the next consumer.
    pub(crate) fn ack_first(&mut self, entry: &Entry, messages: usize) {
        self.acks.push(MessageIdData {
            ack_set: entry.remaining_after(messages),
            batch_size: i32::try_from(entry.summary.num_messages).ok(),
            ..entry.id.clone()
        });
    }

    /// Sends all queued acknowledgements.
    pub(crate) fn flush_acks(&mut self) {
        if self.acks.is_empty() {
            return;
        }
        let ack = CommandAck {
            consumer_id: self.id,
            ack_type: AckType::Individual as i32,
            message_id: std::mem::take(&mut self.acks),
            ..Default::default()
        };
        self.connection.send(Command::Ack(ack));
    }

    /// Sends the queued acknowledgements and closes the consumer. The subscription is not deleted.
    pub(crate) async fn close(mut self) -> Result<(), ClientError> {
        self.flush_acks();
        let id = self.id;
        let ask = |request_id| {
            Command::CloseConsumer(CommandCloseConsumer { consumer_id: id, request_id, ..Default::default() })
        };
        self.connection.request(ask).await.map(drop)
    }

    fn flow(&self, permits: u32) {
        self.connection.send(Command::Flow(CommandFlow { consumer_id: self.id, message_permits: permits }));
    }
}

impl Entry {
    fn parse(Delivery { command, entry }: Delivery) -> Result<Self, ClientError> {
        let broken =
            |reason: String| ClientError::Protocol(format!("invalid message from the broker: {reason}"));
        let parts = entry::split(&entry).map_err(|error| broken(error.to_string()))?;
        entry::verify_checksum(&parts.headers_and_payload).map_err(|error| broken(error.to_string()))?;
        let summary = message::summarize(&parts.metadata).map_err(|error| broken(error.to_string()))?;
        Ok(Self { id: command.message_id, ack_set: command.ack_set, summary, payload: parts.payload })
    }

    /// Returns the number of messages to deliver, excluding those already acknowledged by batch index.
    fn count(&self) -> u32 {
        if self.ack_set.is_empty() {
            return self.summary.num_messages;
        }
        (0..self.summary.num_messages).filter(|index| self.is_live(*index)).count() as u32
    }

    /// Returns whether message `index` is unacknowledged. Bit i of the ack set is 1 for an unacknowledged
    /// message i; an empty set means that all are unacknowledged.
    fn is_live(&self, index: u32) -> bool {
        let word = self.ack_set.get((index / 64) as usize).copied();
        self.ack_set.is_empty() || word.is_some_and(|word| (word >> (index % 64)) & 1 == 1)
    }

    /// Returns the ack set that remains after the first `messages` unacknowledged messages are acknowledged.
    fn remaining_after(&self, messages: usize) -> Vec<i64> {
        let mut set = vec![0_i64; self.summary.num_messages.div_ceil(64) as usize];
        for index in (0..self.summary.num_messages).filter(|index| self.is_live(*index)).skip(messages) {
            set[(index / 64) as usize] |= 1 << (index % 64);
        }
        set
    }

    /// Returns the entry's id as `ledger:entry`, for error messages.
    pub(crate) fn name(&self) -> String {
        format!("{}:{}", self.id.ledger_id, self.id.entry_id)
    }

    /// Returns the unacknowledged messages of this entry. Fails for compressed, encrypted and chunked
    /// entries, which this client cannot read.
    pub(crate) fn messages(&self) -> Result<Vec<Received>, ClientError> {
        let unreadable = |what: &str| {
            Err(ClientError::Protocol(format!("entry {}: this client cannot read {what}", self.name())))
        };
        if self.summary.compression != CompressionType::None as i32 {
            return unreadable("a compressed message");
        }
        if self.summary.is_encrypted {
            return unreadable("an encrypted message");
        }
        if self.summary.chunk.is_some() {
            return unreadable("a chunk of a larger message");
        }
        if !self.summary.is_batch {
            let key = self.summary.partition_key.as_deref().map(lossy);
            return Ok(vec![Received { key, payload: self.payload.clone() }]);
        }
        let mut messages = Vec::with_capacity(self.count() as usize);
        for (index, item) in (0..).zip(batch::decode(self.payload.clone(), self.summary.num_messages)) {
            let (metadata, payload) = item.map_err(|error| ClientError::Protocol(error.to_string()))?;
            if self.is_live(index) {
                messages.push(Received { key: metadata.partition_key, payload });
            }
        }
        Ok(messages)
    }
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remaining_ack_set_excludes_old_and_new_acknowledgements() {
        let summary = Summary { num_messages: 70, is_batch: true, ..Summary::default() };
        let entry = |ack_set| Entry {
            id: MessageIdData::default(),
            ack_set,
            summary: summary.clone(),
            payload: Bytes::new(),
        };
        assert_eq!(entry(vec![]).remaining_after(69), [0, 1 << 5]);
        assert_eq!(entry(vec![]).remaining_after(70), [0, 0]);
        assert_eq!(entry(vec![0b1010_1000, 0b11]).remaining_after(2), [0b1000_0000, 0b11]);
    }
}
