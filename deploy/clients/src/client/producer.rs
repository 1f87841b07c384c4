//! Implements a producer on one topic, with pipelined sends and in-order receipts.
//!
//! `client produce` and `perf produce` each own their producers from a single task. The producer has no rates
//! or timers: its owner decides when to send, when to flush and how many messages may be in flight.

use std::collections::VecDeque;

use magnetar_common::clock::SharedClock;
use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::{CommandProducer, CommandProducerSuccess, CommandSend};
use magnetar_proto_pulsar::client::close_producer;
use tokio::sync::mpsc;

use super::batcher::{Batcher, Outgoing};
use super::connection::{Connection, Member, ProducerEvent};
use super::{Batching, Client, ClientError, Message};

/// The broker's confirmation that it stored the messages of one SEND.
#[derive(Debug)]
pub struct Receipt<T> {
    /// The tokens of the stored messages, in the order in which they were sent.
    pub tokens: Vec<T>,
}

/// A producer on one topic or partition. `T` is a token that is returned with each message's receipt.
pub struct Producer<T> {
    topic: String,
    attachment: Attachment,
    /// Number of attempts to reconnect. The broker lets a higher epoch replace a producer of the same name.
    epoch: u64,
    clock: SharedClock,
    batcher: Batcher<T>,
    /// The SENDs that await their receipts, oldest first. Receipts arrive in this order.
    in_flight: VecDeque<Outgoing<T>>,
    /// Number of messages in `in_flight` and in the open batch.
    outstanding: usize,
}

/// The state that ends when the broker closes the producer or the connection.
struct Attachment {
    connection: Connection,
    id: u64,
    events: mpsc::UnboundedReceiver<ProducerEvent>,
}

impl<T> Producer<T> {
    pub(super) async fn create(
        connection: Connection,
        clock: SharedClock,
        topic: &str,
        batching: Batching,
    ) -> Result<Self, ClientError> {
        let (attachment, response) = Attachment::open(connection, topic, None, 0).await?;
        let next_sequence_id = u64::try_from(response.last_sequence_id() + 1).unwrap_or(0);
        let batcher = Batcher::new(response.producer_name, batching, next_sequence_id);
        let topic = topic.to_owned();
        Ok(Self { topic, attachment, epoch: 0, clock, batcher, in_flight: VecDeque::new(), outstanding: 0 })
    }

    /// Attaches to the topic's current broker, and resends the messages without a receipt in order. They keep their
    /// producer name and sequence ids, so a topic with deduplication stores them once. May be repeated after an error.
    pub async fn reconnect(&mut self, client: &Client) -> Result<(), ClientError> {
        let old = &self.attachment;
        if !self.is_closed() {
            old.connection.begin_request(|request_id| close_producer(old.id, request_id));
        }
        let connection = client.connection_to(&self.topic).await?;
        self.epoch += 1;
        let name = self.batcher.producer_name().to_owned();
        (self.attachment, _) = Attachment::open(connection, &self.topic, Some(name), self.epoch).await?;
        for outgoing in &self.in_flight {
            self.attachment.send(outgoing);
        }
        Ok(())
    }

    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Returns whether the broker has closed the producer or its connection. Receipts may still be waiting.
    pub fn is_closed(&self) -> bool {
        self.attachment.events.is_closed()
    }

    /// Returns the number of messages without a receipt, including those in the open batch.
    pub fn outstanding(&self) -> usize {
        self.outstanding
    }

    /// Returns the number of messages in the open batch.
    pub fn waiting(&self) -> usize {
        self.batcher.waiting()
    }

    /// Sends a message or adds it to the open batch. Never blocks, so the caller must limit
    /// [`Producer::outstanding`].
    pub fn send(&mut self, message: Message, token: T) -> Result<(), ClientError> {
        // Only the payload is checked, because the frame limit allows extra space for the command and the
        // metadata.
        let max = self.attachment.connection.max_message_bytes();
        if message.payload.len() > max {
            return Err(ClientError::TooLarge { size: message.payload.len(), max });
        }
        if self.batcher.overflows(&message) {
            self.flush();
        }
        self.outstanding += 1;
        if let Some(outgoing) = self.batcher.push(message, token, self.clock.unix_ms()) {
            self.transmit(outgoing);
        }
        Ok(())
    }

    /// Sends the open batch, if there is one.
    pub fn flush(&mut self) {
        if let Some(outgoing) = self.batcher.close(self.clock.unix_ms()) {
            self.transmit(outgoing);
        }
    }

    /// Waits for the next receipt. Cancel-safe. After an error the producer must reconnect.
    pub async fn receipt(&mut self) -> Result<Receipt<T>, ClientError> {
        let event = self.attachment.events.recv().await;
        self.handle(event)
    }

    /// Returns the next receipt if one has already arrived.
    pub(crate) fn try_receipt(&mut self) -> Option<Result<Receipt<T>, ClientError>> {
        let event = self.attachment.events.try_recv().ok()?;
        Some(self.handle(Some(event)))
    }

    /// Sends the open batch, passes every outstanding receipt to `on_receipt`, and then closes the producer.
    pub async fn close(mut self, mut on_receipt: impl FnMut(Receipt<T>)) -> Result<(), ClientError> {
        self.flush();
        while self.outstanding > 0 {
            on_receipt(self.receipt().await?);
        }
        let attachment = &self.attachment;
        attachment.connection.request(|request_id| close_producer(attachment.id, request_id)).await.map(drop)
    }

    fn transmit(&mut self, outgoing: Outgoing<T>) {
        self.attachment.send(&outgoing);
        self.in_flight.push_back(outgoing);
    }

    fn handle(&mut self, event: Option<ProducerEvent>) -> Result<Receipt<T>, ClientError> {
        match event {
            Some(ProducerEvent::Stored { sequence_id }) => {
                let Some(stored) = self.in_flight.pop_front_if(|sent| sent.first_sequence_id == sequence_id)
                else {
                    return Err(ClientError::Protocol(format!(
                        "receipt out of order for message {sequence_id}"
                    )));
                };
                self.outstanding -= stored.tokens.len();
                Ok(Receipt { tokens: stored.tokens })
            }
            Some(ProducerEvent::Failed(error)) => Err(error),
            None => Err(self.attachment.connection.closed().unwrap_or(ClientError::Closed("producer"))),
        }
    }
}

impl Attachment {
    /// Without a `name`, the broker chooses one.
    async fn open(
        connection: Connection,
        topic: &str,
        name: Option<String>,
        epoch: u64,
    ) -> Result<(Self, CommandProducerSuccess), ClientError> {
        let (sender, events) = mpsc::unbounded_channel();
        let id = connection.join(Member::Producer(sender))?;
        let ask = |request_id| {
            Command::Producer(Box::new(CommandProducer {
                topic: topic.to_owned(),
                producer_id: id,
                request_id,
                producer_name: name,
                user_provided_producer_name: Some(false),
                epoch: Some(epoch),
                ..Default::default()
            }))
        };
        let Command::ProducerSuccess(response) = connection.request(ask).await? else {
            return Err(ClientError::Protocol("unexpected response type for a PRODUCER request".into()));
        };
        Ok((Self { connection, id, events }, response))
    }

    fn send<T>(&self, outgoing: &Outgoing<T>) {
        let Outgoing { first_sequence_id, last_sequence_id, entry, tokens } = outgoing;
        let send = CommandSend {
            producer_id: self.id,
            sequence_id: *first_sequence_id,
            num_messages: Some(
                i32::try_from(tokens.len()).expect("a batch has far fewer than 2^31 messages"),
            ),
            highest_sequence_id: (last_sequence_id > first_sequence_id).then_some(*last_sequence_id),
            ..Default::default()
        };
        self.connection.send_with_payload(Command::Send(send), entry);
    }
}
