//! Serves a consumer that reads a queue's topic from an offset, and removes nothing. The offsets are those that Kafka's
//! clients see.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_message::{Entry, Form};
use magnetar_broker_topic::accounts::{Account, Charge, Purpose};
use magnetar_broker_topic::{Handle, IndexReader, Isolation, Read, TopicError};

use tokio::sync::watch;

use super::{Delivery, Event, Sink, StreamOffset, log};
use crate::QueueLayer;
use crate::contract::Message;
use crate::definition::Queue;
use crate::forms::{Mark, amqp};

/// Maximum size of one read from the topic, normally and while the tenant's memory is scarce.
pub(super) const READ_BYTES: usize = 256 << 10;
pub(super) const SCARCE_READ_BYTES: usize = 16 << 10;
/// Delay before a failed read or search is retried.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The queue's handle to a stream consumer or a browser. Dropping it ends the consumer.
pub(super) struct StreamConsumer {
    pub(super) allowed: watch::Sender<u64>,
}

struct Reading {
    layer: QueueLayer,
    queue: Arc<Queue>,
    account: Account,
    reader: IndexReader,
    sink: Sink,
    consumer: u64,
    allowed: watch::Receiver<u64>,
    delivered: u64,
    next: u64,
}

impl StreamConsumer {
    /// Starts a consumer without credit, and returns it with the offset at which it resumes after a move, if that is known. A time
    /// or the last message is searched in the consumer's own task, because a slow read would hold up the queue's other clients.
    pub(super) async fn start(
        layer: &QueueLayer,
        queue: &Arc<Queue>,
        topic: &Handle,
        sink: Sink,
        consumer: u64,
        offset: StreamOffset,
    ) -> Result<(Self, Option<u64>), TopicError> {
        let mut reader = topic.index_reader().await?;
        let bounds = reader.bounds().ok_or_else(TopicError::closed)?;
        let next = match offset {
            StreamOffset::First => bounds.start,
            StreamOffset::Last => bounds.stable.saturating_sub(1),
            StreamOffset::Next | StreamOffset::Since(_) => bounds.stable,
            StreamOffset::At(offset) => offset.min(bounds.end),
        };
        let (allowed, receiver) = watch::channel(0);
        let mut ended = receiver.clone();
        let mut reading = Reading {
            layer: layer.clone(),
            queue: Arc::clone(queue),
            account: layer.account_of(queue.namespace()),
            reader,
            sink,
            consumer,
            allowed: receiver,
            delivered: 0,
            next,
        };
        layer.spawn(async move {
            let failed = tokio::select! {
                biased;
                _ = ended.wait_for(|_| false) => return,
                Err(error) = reading.run(offset, bounds.stable) => error,
            };
            // The consumer of a topic that has closed is resumed at the topic's next owner.
            if !reading.reader.topic().is_closed() {
                tracing::warn!(topic = %reading.queue.topic, error = %failed, "could not read a stream; cancelling its consumer");
                reading.sink.send(Event::Cancelled { consumer });
            }
        });
        let is_known = !matches!(offset, StreamOffset::Since(_));
        Ok((StreamConsumer { allowed }, is_known.then_some(next)))
    }

    pub(super) fn set_credit(&self, total: u64) {
        self.allowed.send_replace(total);
    }
}

impl Reading {
    /// Moves back to the first message that was published at or after a time, if there is one.
    async fn rewind_to(&mut self, unix_ms: u64) -> Result<(), TopicError> {
        let clock = Arc::clone(&self.layer.service.clock);
        loop {
            let found = self.reader.first_since(unix_ms).await;
            match found {
                Ok(first) => {
                    self.next = first.map_or(self.next, |(offset, _)| self.next.min(offset));
                    return Ok(());
                }
                Err(error) if self.reader.topic().is_closed() => return Err(error),
                // The bookies or the object store may come back.
                Err(_) => clock.sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Moves back to the last message before `end`, if there is one. The markers of transactions and aborted messages have
    /// offsets too, so the search goes back in steps that double.
    async fn rewind_to_last(&mut self, mut end: u64) -> Result<(), TopicError> {
        let mut step: u64 = 1;
        while end > 0 {
            let from = end.saturating_sub(step);
            if let Some(last) = self.last_between(from, end).await? {
                self.next = last;
                break;
            }
            end = from;
            step = step.saturating_mul(2);
        }
        Ok(())
    }

    /// Returns the offset of the last committed message in `from..end`.
    async fn last_between(&mut self, mut from: u64, end: u64) -> Result<Option<u64>, TopicError> {
        let clock = Arc::clone(&self.layer.service.clock);
        let mut last = None;
        loop {
            let bounds = self.reader.bounds().ok_or_else(TopicError::closed)?;
            from = from.max(bounds.start);
            if from >= end {
                return Ok(last);
            }
            self.account.wait_for_room(Purpose::Responses).await;
            let reserved = self.account.charge(Purpose::Responses, SCARCE_READ_BYTES);
            let read = self.reader.peek(from, SCARCE_READ_BYTES).await;
            drop(reserved);
            match read {
                Ok(Read::Entries(entries)) => {
                    from = entries.last().map_or(end, Entry::end_index);
                    for entry in entries {
                        if entry.index < end && entry.summary.marker_type.is_none() {
                            last = entry.end_index().min(end).checked_sub(1);
                        }
                    }
                }
                Ok(Read::Gap(next)) => from = next,
                // The bookies or the object store may come back.
                Ok(Read::Wait(_)) | Err(TopicError::Persistence(_)) => clock.sleep(RETRY_DELAY).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Delivers messages from `offset` on. `end` is the end of the committed messages when the consumer started.
    async fn run(&mut self, offset: StreamOffset, end: u64) -> Result<Infallible, TopicError> {
        match offset {
            StreamOffset::Since(unix_ms) => self.rewind_to(unix_ms).await?,
            StreamOffset::Last => self.rewind_to_last(end).await?,
            StreamOffset::First | StreamOffset::Next | StreamOffset::At(_) => {}
        }
        // An entry that was delivered in part is read again, and must count once.
        let mut metered_end = 0;
        loop {
            self.wait_for_credit().await?;
            let bounds = self.reader.bounds().ok_or_else(TopicError::closed)?;
            self.next = self.next.max(bounds.start);
            if self.next >= bounds.stable {
                self.reader.changed().await;
                continue;
            }
            let clock = Arc::clone(&self.layer.service.clock);
            self.account.wait_for_room(Purpose::Responses).await;
            let is_scarce =
                self.account.is_scarce(Purpose::Responses) || self.account.is_scarce(Purpose::Queues);
            let read_bytes = if is_scarce { SCARCE_READ_BYTES } else { READ_BYTES };
            let reserved = self.account.charge(Purpose::Responses, read_bytes);
            let read = self.reader.read(self.next, read_bytes, Isolation::Committed).await;
            drop(reserved);
            match read {
                Ok(Read::Entries(entries)) => {
                    let bytes = entries.iter().map(|entry| size_of::<Entry>() + entry.bytes.len()).sum();
                    let held = self.account.charge(Purpose::Queues, bytes);
                    for entry in entries {
                        if entry.end_index() > metered_end {
                            metered_end = entry.end_index();
                            self.reader.meter(std::slice::from_ref(&entry));
                        }
                        if !self.deliver(entry, &held).await? {
                            break;
                        }
                    }
                }
                Ok(Read::Gap(end)) => self.next = end,
                Ok(Read::Wait(until)) => clock.sleep(until.saturating_sub(clock.now())).await,
                // The bookies or the object store may come back.
                Err(TopicError::Persistence(_)) => clock.sleep(RETRY_DELAY).await,
                Err(error) => return Err(error),
            }
        }
    }

    async fn wait_for_credit(&mut self) -> Result<(), TopicError> {
        let delivered = self.delivered;
        self.allowed
            .wait_for(|allowed| *allowed > delivered)
            .await
            .map(drop)
            .map_err(|_| TopicError::closed())
    }

    /// Delivers the messages of an entry. Returns false if the read that `held` pays for must be dropped instead, and be
    /// repeated when the consumer can take more.
    async fn deliver(&mut self, entry: Entry, held: &Charge) -> Result<bool, TopicError> {
        let first = entry.index;
        let end = entry.end_index();
        if entry.summary.marker_type.is_none() {
            let converter = self.reader.converter().await?.clone();
            let converted = converter
                .convert_for_request(&[entry], Form::Pulsar)
                .await?
                .pop()
                .ok_or_else(TopicError::closed)?;
            let decoded =
                log::decode(&converter, &converted.bytes, &self.queue, crate::neutral::Form::Amqp).await?;
            let _decoded =
                self.account.charge(Purpose::Queues, decoded.messages.iter().map(Message::cost).sum());
            let start = self.next;
            for (offset, message) in (first..).zip(decoded.messages).filter(|(offset, _)| *offset >= start) {
                let has_credit = *self.allowed.borrow() > self.delivered;
                if (!has_credit && held.is_scarce()) || self.account.is_exhausted(Purpose::Responses) {
                    self.next = offset;
                    return Ok(false);
                }
                self.wait_for_credit().await?;
                let message = Box::new(amqp::mark(message, Mark::StreamOffset(offset)));
                let _charge = Some(Box::new(self.account.charge(Purpose::Responses, message.cost())));
                let delivery = Delivery {
                    id: offset,
                    is_copy: true,
                    is_redelivered: false,
                    lease: None,
                    settled: 0,
                    message,
                    _charge,
                };
                self.sink.send(Event::Delivered { consumer: self.consumer, epoch: 0, delivery });
                self.delivered += 1;
            }
        }
        self.next = self.next.max(end);
        Ok(true)
    }
}
