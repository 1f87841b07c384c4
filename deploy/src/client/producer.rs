//! Implements a producer on one topic, with pipelined sends and in-order receipts.
//!
//! `client produce` and `perf produce` each own their producers from a single task. The producer has no rates
//! or timers: its owner decides when to send, when to flush and how many messages may be in flight.

use std::collections::VecDeque;

use magnetar_common::clock::SharedClock;
use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::{CommandCloseProducer, CommandProducer, CommandSend};
use tokio::sync::mpsc;

use super::batcher::{Batcher, Outgoing};
use super::connection::{Connection, ProducerEvent};
use super::{Batching, ClientError, Message};

/// The broker's confirmation that it stored the messages of one SEND.
#[derive(Debug)]
pub(crate) struct Receipt<T> {
    /// The tokens of the stored messages, in the order in which they were sent.
    pub(crate) tokens: Vec<T>,
}

/// A producer on one topic or partition. `T` is a token that is returned with each message's receipt.
pub(crate) struct Producer<T> {
    connection: Connection,
    clock: SharedClock,
    id: u64,
    batcher: Batcher<T>,
    /// First sequence id and tokens of each SEND that awaits its receipt, oldest first. Receipts arrive in
    /// this order.
    in_flight: VecDeque<(u64, Vec<T>)>,
    /// Number of messages in `in_flight` and in the open batch.
    outstanding: usize,
    events: mpsc::UnboundedReceiver<ProducerEvent>,
}

impl<T> Producer<T> {
    pub(super) async fn create(
        connection: Connection,
        clock: SharedClock,
        topic: &str,
        batching: Batching,
    ) -> Result<Self, ClientError> {
        let id = connection.next_id();
        let events = connection.register_producer(id);
        let ask = |request_id| {
            Command::Producer(Box::new(CommandProducer {
                topic: topic.to_owned(),
                producer_id: id,
                request_id,
                user_provided_producer_name: Some(false),
                ..Default::default()
            }))
        };
        let Command::ProducerSuccess(response) = connection.request(ask).await? else {
            return Err(ClientError::Protocol("unexpected response type for a PRODUCER request".into()));
        };
        let next_sequence_id = u64::try_from(response.last_sequence_id() + 1).unwrap_or(0);
        let batcher = Batcher::new(response.producer_name, batching, next_sequence_id);
        Ok(Self { connection, clock, id, batcher, in_flight: VecDeque::new(), outstanding: 0, events })
    }

    /// Returns the number of messages without a receipt, including those in the open batch.
    pub(crate) fn outstanding(&self) -> usize {
        self.outstanding
    }

    /// Returns the number of messages in the open batch.
    pub(crate) fn waiting(&self) -> usize {
        self.batcher.waiting()
    }

    /// Sends a message or adds it to the open batch. Never blocks, so the caller must limit
    /// [`Producer::outstanding`].
    pub(crate) fn send(&mut self, message: Message, token: T) -> Result<(), ClientError> {
        // Only the payload is checked, because the frame limit allows extra space for the command and the
        // metadata.
        let max = self.connection.max_message_bytes();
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
    pub(crate) fn flush(&mut self) {
        if let Some(outgoing) = self.batcher.close(self.clock.unix_ms()) {
            self.transmit(outgoing);
        }
    }

    /// Waits for the next receipt. Cancel-safe. After an error the producer must not be used again.
    pub(crate) async fn receipt(&mut self) -> Result<Receipt<T>, ClientError> {
        let event = self.events.recv().await;
        self.handle(event)
    }

    /// Returns the next receipt if one has already arrived.
    pub(crate) fn try_receipt(&mut self) -> Option<Result<Receipt<T>, ClientError>> {
        let event = self.events.try_recv().ok()?;
        Some(self.handle(Some(event)))
    }

    /// Sends the open batch, passes every outstanding receipt to `on_receipt`, and then closes the producer.
    pub(crate) async fn close(mut self, mut on_receipt: impl FnMut(Receipt<T>)) -> Result<(), ClientError> {
        self.flush();
        while self.outstanding > 0 {
            on_receipt(self.receipt().await?);
        }
        let id = self.id;
        let ask = |request_id| {
            Command::CloseProducer(CommandCloseProducer { producer_id: id, request_id, ..Default::default() })
        };
        self.connection.request(ask).await.map(drop)
    }

    fn transmit(&mut self, outgoing: Outgoing<T>) {
        let Outgoing { first_sequence_id, last_sequence_id, entry, tokens } = outgoing;
        let send = CommandSend {
            producer_id: self.id,
            sequence_id: first_sequence_id,
            num_messages: Some(
                i32::try_from(tokens.len()).expect("a batch has far fewer than 2^31 messages"),
            ),
            highest_sequence_id: (last_sequence_id > first_sequence_id).then_some(last_sequence_id),
            ..Default::default()
        };
        self.in_flight.push_back((first_sequence_id, tokens));
        self.connection.send_with_payload(Command::Send(send), &entry);
    }

    fn handle(&mut self, event: Option<ProducerEvent>) -> Result<Receipt<T>, ClientError> {
        match event {
            Some(ProducerEvent::Stored { sequence_id }) => match self.in_flight.pop_front() {
                Some((expected, tokens)) if expected == sequence_id => {
                    self.outstanding -= tokens.len();
                    Ok(Receipt { tokens })
                }
                _ => Err(ClientError::Protocol(format!("receipt out of order for message {sequence_id}"))),
            },
            Some(ProducerEvent::Failed(error)) => Err(error),
            None => Err(self.connection.closed().unwrap_or_else(|| ClientError::Closed("producer".into()))),
        }
    }
}
