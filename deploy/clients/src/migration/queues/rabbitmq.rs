//! Takes the messages of a RabbitMQ queue, and publishes them to the queue of the same name through the default exchange.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_proto_amqp::properties::{Properties, Property};
use magnetar_proto_amqp::{Method, basic, confirm, table};

use super::amqp::{Channel, Delivery, short};
use super::contract::{BATCH_BYTES_MAX, BATCH_GAP, Source, Target};
use super::endpoint::{Endpoint, within};

/// Maximum number of messages in a batch. RabbitMQ's channel passes 32 acknowledgements to a quorum queue at once. It keeps
/// further ones until the queue has applied those, and discards them if it is closed. The queue applies a batch's
/// acknowledgements before it hands out the next batch, so with this limit the channel never keeps any.
const UNSETTLED_MAX: u16 = 32;
/// Time after which RabbitMQ stops waiting for the counts of a quorum queue, and reports zeros instead.
const COUNT_TIMEOUT: Duration = Duration::from_millis(250);
const RESOURCE_LOCKED: u16 = 405;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// Messages are taken with `basic.get`, because an auto-delete queue would be deleted with its backlog when a consumer leaves.
    Polling,
    /// The queue has refused `basic.get`. Only a quorum queue with a single active consumer does, and is never auto-deleted.
    NeedsConsumer,
    Consuming,
}

pub(super) struct Reader {
    channel: Channel,
    queue: String,
    mode: Mode,
    /// The message that has shown that the queue is not empty. It is the next batch.
    first: Vec<(Delivery, usize)>,
}

impl Reader {
    /// Returns why the queue's counts do not show that it is empty.
    async fn check_counts(&mut self) -> Result<Option<String>> {
        let clock = SystemClock::default();
        let began = clock.now();
        let found = self.channel.look_up(&self.queue).await?;
        let reason = if found.consumer_count > 0 {
            "another consumer at the source may hold messages; stop that one"
        } else if found.message_count > 0 {
            "the source does not deliver its messages"
        } else if clock.now() - began >= COUNT_TIMEOUT {
            "the source takes so long to count its messages that its zero may be false"
        } else {
            return Ok(None);
        };
        Ok(Some(reason.into()))
    }

    /// Returns no messages, and changes the mode, if the queue refuses `basic.get`.
    async fn try_poll(&mut self, count: u16) -> Result<Vec<(Delivery, usize)>> {
        let polled = self.poll(count.into()).await;
        if self.channel.closed_with != Some(RESOURCE_LOCKED) {
            return polled;
        }
        self.mode = Mode::NeedsConsumer;
        self.channel.reopen().await?;
        Ok(Vec::new())
    }

    async fn poll(&mut self, count: usize) -> Result<Vec<(Delivery, usize)>> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut is_empty = false;
        while !is_empty && batch.len() < count && bytes < BATCH_BYTES_MAX {
            let asked = batch.len().max(1).min(count - batch.len());
            for _ in 0..asked {
                let get = basic::Get { queue: short(&self.queue)?, no_ack: false };
                self.channel.put(Method::Basic(basic::AMQPMethod::Get(get)))?;
            }
            for _ in 0..asked {
                let Method::Basic(basic::AMQPMethod::GetOk(found)) = self.channel.next_method().await? else {
                    is_empty = true;
                    continue;
                };
                let message = self.channel.read_content(found.delivery_tag).await?;
                let size = message.properties.len() + message.body.len();
                bytes += size;
                batch.push((message, size));
            }
        }
        Ok(batch)
    }

    async fn consume(&mut self) -> Result<()> {
        self.mode = Mode::Consuming;
        let qos = basic::Qos { prefetch_count: UNSETTLED_MAX, global: false };
        self.channel.call(Method::Basic(basic::AMQPMethod::Qos(qos))).await?;
        let consume = basic::Consume { queue: short(&self.queue)?, ..Default::default() };
        self.channel.call(Method::Basic(basic::AMQPMethod::Consume(consume))).await.map(drop)
    }

    async fn receive(&mut self, count: usize, idle_time: Duration) -> Result<Vec<(Delivery, usize)>> {
        let mut batch = Vec::new();
        while batch.len() < count {
            let timeout = if batch.is_empty() { idle_time } else { BATCH_GAP };
            let Some(method) = within(timeout, self.channel.next_method()).await else { break };
            let Method::Basic(basic::AMQPMethod::Deliver(deliver)) = method? else {
                bail!("{} has cancelled the consumer", self.channel.socket.name)
            };
            let message = self.channel.read_content(deliver.delivery_tag).await?;
            let size = message.properties.len() + message.body.len();
            batch.push((message, size));
        }
        Ok(batch)
    }
}

impl Source for Reader {
    type Place = str;
    type Message = Delivery;
    type Target = Publisher;
    const RETURNED: &str = "messages went back to the source; fix the cause first, because each run counts against a quorum queue's delivery limit";

    async fn open(from: &Endpoint, queue: &str) -> Result<Self> {
        let channel = Channel::open(from).await?;
        Ok(Reader { channel, queue: queue.to_owned(), mode: Mode::Polling, first: Vec::new() })
    }

    async fn remainder(&mut self) -> Result<Option<String>> {
        if let Some(reason) = self.check_counts().await? {
            return Ok(Some(reason));
        }
        // A quorum queue without a leader has zeros for its counts, but only its leader answers a request for a message.
        self.first = self.try_poll(1).await?;
        if !self.first.is_empty() {
            return Ok(Some("the source has messages that it does not count".into()));
        }
        self.check_counts().await
    }

    async fn count(&mut self) -> Result<u64> {
        Ok(self.channel.look_up(&self.queue).await?.message_count.into())
    }

    async fn take(&mut self, count: u16, idle_time: Duration) -> Result<Vec<(Delivery, usize)>> {
        if !self.first.is_empty() {
            return Ok(std::mem::take(&mut self.first));
        }
        let count = count.min(UNSETTLED_MAX);
        if self.mode == Mode::Polling {
            let batch = self.try_poll(count).await?;
            if self.mode == Mode::Polling {
                return Ok(batch);
            }
        }
        if self.mode == Mode::NeedsConsumer {
            self.consume().await?;
        }
        self.receive(count.into(), idle_time).await
    }

    fn acknowledge(&mut self, message: &Delivery) -> Result<()> {
        let ack = basic::Ack { delivery_tag: message.tag, multiple: false };
        self.channel.put(Method::Basic(basic::AMQPMethod::Ack(ack)))
    }

    async fn flush(&mut self) -> Result<()> {
        self.channel.socket.flush().await
    }

    async fn close(self) -> Result<()> {
        self.channel.close().await
    }
}

pub(super) struct Publisher {
    channel: Channel,
    queue: String,
    /// Number of the messages that were published.
    published: u64,
}

/// Moves two fields into headers: `CC` would route copies to other queues, and `user_id` must be the publisher's name.
fn for_publishing(encoded: &Bytes) -> Result<Bytes> {
    let mut properties = Properties::decode(encoded.clone())?;
    let mut headers = properties.headers()?.inner().clone();
    let copied_to = headers.remove("CC");
    let user = properties.string(Property::UserId).map(|user| table::text(&String::from_utf8_lossy(user)));
    if copied_to.is_none() && user.is_none() {
        return Ok(encoded.clone());
    }
    headers.extend(copied_to.map(|keys| ("x-original-cc".into(), keys)));
    headers.extend(user.map(|user| ("x-original-user-id".into(), user)));
    properties.remove(Property::UserId);
    properties.set_headers(&headers.into())?;
    Ok(properties.encode())
}

impl Publisher {
    fn publish(&mut self, message: &Delivery) -> Result<()> {
        let properties = for_publishing(&message.properties)?;
        let publish = basic::Publish {
            exchange: "".into(),
            routing_key: short(&self.queue)?,
            mandatory: true,
            immediate: false,
        };
        self.channel.put(Method::Basic(basic::AMQPMethod::Publish(publish)))?;
        self.channel.put_content(&properties, &message.body);
        self.published += 1;
        Ok(())
    }
}

impl Target for Publisher {
    type Place = str;
    type Message = Delivery;

    async fn open(to: &Endpoint, queue: &str) -> Result<Self> {
        let mut channel = Channel::open(to).await?;
        // AMQP cannot read a queue's arguments, so a queue that is created here would lack them.
        channel
            .look_up(queue)
            .await
            .context("the queue must exist here; import RabbitMQ's definitions first")?;
        channel.call(Method::Confirm(confirm::AMQPMethod::Select(Default::default()))).await?;
        Ok(Publisher { channel, queue: queue.to_owned(), published: 0 })
    }

    async fn store(&mut self, batch: &[&Delivery], stored: &mut Vec<usize>) -> Result<()> {
        let first = self.published + 1;
        for message in batch {
            self.publish(message)?;
        }
        let mut open = BTreeSet::from_iter(first..=self.published);
        while !open.is_empty() {
            let (last, is_multiple, is_stored) = match self.channel.next_method().await? {
                Method::Basic(basic::AMQPMethod::Ack(ack)) => (ack.delivery_tag, ack.multiple, true),
                Method::Basic(basic::AMQPMethod::Nack(nack)) => (nack.delivery_tag, nack.multiple, false),
                // The confirm that follows a returned message does not mean that it is stored.
                _ => bail!("the queue was deleted here"),
            };
            let covered = if is_multiple { 0..=last } else { last..=last };
            for number in open.extract_if(covered, |_| true) {
                if is_stored {
                    stored.push((number - first) as usize);
                }
            }
        }
        ensure!(
            stored.len() == batch.len(),
            "{} has refused a message; the queue may be full",
            self.channel.socket.name
        );
        Ok(())
    }

    async fn close(self) -> Result<()> {
        self.channel.close().await
    }
}
