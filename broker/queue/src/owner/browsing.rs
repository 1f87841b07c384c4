//! Serves a consumer that lists the messages of a queue without taking them, and is cancelled after the last one.

use std::sync::Arc;

use magnetar_broker_message::Entry;
use magnetar_broker_topic::accounts::{Account, Purpose};
use magnetar_broker_topic::dispatch::MessageId;
use magnetar_broker_topic::{Handle, QueueBrowser, TopicError};
use tokio::sync::watch;

use super::delivering::Engine;
use super::stream::{READ_BYTES, RETRY_DELAY, SCARCE_READ_BYTES, StreamConsumer};
use super::{ConsumerSpec, Delivery, Event, Lease, Message, Sink, log};
use crate::QueueLayer;
use crate::definition::Queue;
use crate::neutral::Form;
use crate::subscribers::selector_properties;

struct Browsing {
    layer: QueueLayer,
    queue: Arc<Queue>,
    account: Account,
    topic: Handle,
    generation: u64,
    sink: Sink,
    consumer: u64,
    form: Form,
    allowed: watch::Receiver<u64>,
    delivered: u64,
}

/// Starts a browser without credit. Fails if its selector is invalid.
pub(super) fn start(
    layer: &QueueLayer,
    queue: &Arc<Queue>,
    engine: &Engine,
    sink: Sink,
    spec: &ConsumerSpec,
    form: Form,
) -> Result<StreamConsumer, TopicError> {
    let topic = engine.events.topic().clone();
    let generation = engine.opened.generation;
    let resumes_after = spec.browsed.and_then(|lease| lease.message(generation));
    let browser =
        topic.browse_queue(engine.key, &selector_properties(spec.selector.as_deref()), resumes_after)?;
    let (allowed, receiver) = watch::channel(0);
    let mut ended = receiver.clone();
    let mut browsing = Browsing {
        layer: layer.clone(),
        queue: Arc::clone(queue),
        account: layer.account_of(queue.namespace()),
        topic,
        generation,
        sink,
        consumer: spec.id,
        form,
        allowed: receiver,
        delivered: 0,
    };
    layer.spawn(async move {
        tokio::select! {
            biased;
            _ = ended.wait_for(|_| false) => {}
            // A cancellation says that the list is complete, so a browser whose topic has closed waits to be resumed.
            Ok(()) = browsing.run(browser) => browsing.sink.send(Event::Cancelled { consumer: browsing.consumer }),
        }
    });
    Ok(StreamConsumer { allowed })
}

impl Browsing {
    async fn run(&mut self, mut browser: QueueBrowser) -> Result<(), TopicError> {
        loop {
            self.wait_for_credit().await?;
            self.account.wait_for_room(Purpose::Responses).await;
            let read_bytes =
                if self.account.is_scarce(Purpose::Queues) { SCARCE_READ_BYTES } else { READ_BYTES };
            let _reserved = self.account.charge(Purpose::Queues, read_bytes);
            match browser.next(read_bytes).await {
                Ok(Some(messages)) => {
                    for of_entry in messages.chunk_by(|(one, _), (next, _)| one.position == next.position) {
                        self.deliver(of_entry).await?;
                    }
                }
                Ok(None) => return Ok(()),
                Err(error) if self.topic.is_closed() => return Err(error),
                // The bookies, the object store or the tenant's memory may come back.
                Err(_) => self.layer.service.clock.sleep(RETRY_DELAY).await,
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

    /// Delivers some messages of one entry.
    async fn deliver(&mut self, of_entry: &[(MessageId, Entry)]) -> Result<(), TopicError> {
        let converter = self.topic.converter().await?;
        let decoded = log::decode(&converter, &of_entry[0].1.bytes, &self.queue, self.form).await?.messages;
        let _decoded = self.account.charge(Purpose::Queues, decoded.iter().map(Message::cost).sum());
        for (id, _) in of_entry {
            let index = id.part.map_or(0, |part| part.index as usize);
            let Some(message) = decoded.get(index).or(decoded.last()) else { continue };
            self.wait_for_credit().await?;
            self.account.wait_for_room(Purpose::Responses).await;
            let delivery = Delivery {
                id: self.delivered,
                is_copy: true,
                is_redelivered: false,
                lease: Some(Lease::new(self.generation, *id)),
                settled: 0,
                message: Box::new(message.clone()),
                _charge: Some(Box::new(self.account.charge(Purpose::Responses, message.cost()))),
            };
            self.sink.send(Event::Delivered { consumer: self.consumer, epoch: 0, delivery });
            self.delivered += 1;
        }
        Ok(())
    }
}
