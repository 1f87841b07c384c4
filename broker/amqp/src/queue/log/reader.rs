//! Reads the front of a queue's backlog from its topic, counts the rest, and acknowledges what leaves the queue.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures::future::BoxFuture;
use magnetar_broker_core::client::{ClientError, Consumer, ConsumerOptions};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_topic::transactions::{Claim, TransactionError};
use magnetar_broker_topic::{
    Acked, Acks, Converter, Delivery, Depth, Handle, InitialPosition, StartPosition, SubscriptionType,
    TopicError,
};
use magnetar_proto_base::ids::Position;

use crate::names::SUBSCRIPTION;
use crate::queue::messages::{Amount, Messages, Place};
use crate::topology::Queue;

/// Maximum number of permits that the topic has at one time.
const PERMITS_MAX: u64 = 512;

pub(in crate::queue) struct Reader {
    topic: Handle,
    consumer: Consumer,
    converter: Converter,
    /// The permits that have not been used. A batch can make the number negative.
    permits: i64,
    /// The highest position that was received.
    received: Option<Position>,
    /// Number of messages that the queue still has of each received entry.
    held: BTreeMap<Position, u32>,
    /// The acknowledgements that [`Self::flush`] sends.
    acks: Vec<Acked>,
    /// The backlog at the time of the load, less what was received since. An earlier owner may have delivered it.
    inherited: Depth,
    /// The entries that the queue has written and not received yet. Only a queue with a length limit notes them, and
    /// that limit bounds them.
    arriving: VecDeque<(Position, u64)>,
    arriving_bytes: u64,
    /// The last entry that a purge has removed. Entries up to it are acknowledged when they arrive.
    purged: Option<Position>,
    /// The start of the subscription's backlog. An operator or a policy can move it past entries that the queue has.
    first: Option<Position>,
}

impl Reader {
    pub(super) async fn attach(
        service: &Arc<BrokerService>,
        queue: &Queue,
        topic: Handle,
    ) -> Result<Reader, ClientError> {
        // A new queue is empty, even if its topic retains older messages.
        match topic.create_subscription(SUBSCRIPTION, StartPosition::Latest, BTreeMap::new()).await {
            Ok(()) | Err(TopicError::Exists(_)) => {}
            Err(error) => return Err(error.into()),
        }
        let options = ConsumerOptions {
            subscription: SUBSCRIPTION.into(),
            consumer_name: Some("AMQP queue".into()),
            kind: SubscriptionType::Shared,
            initial_position: InitialPosition::Latest,
            is_durable: true,
            start: None,
        };
        Ok(Reader {
            consumer: Consumer::attach(service, &queue.topic, topic.clone(), options).await?,
            converter: topic.converter().await?,
            inherited: topic.depth(SUBSCRIPTION).await?,
            topic,
            permits: 0,
            received: None,
            held: BTreeMap::new(),
            acks: Vec::new(),
            arriving: VecDeque::new(),
            arriving_bytes: 0,
            purged: None,
            first: None,
        })
    }

    /// Returns the next entry if `wanted` is not 0, and otherwise only waits for an error. Cancel-safe.
    pub(in crate::queue) async fn next(&mut self, wanted: u64) -> Result<Delivery, ClientError> {
        if wanted == 0 {
            self.consumer.detached().await;
            return Err(ClientError::Detached);
        }
        let target = wanted.min(PERMITS_MAX).cast_signed();
        if self.permits <= target / 2 {
            self.consumer.grant(u32::try_from(target - self.permits).unwrap_or(u32::MAX));
            self.permits = target;
        }
        self.consumer.receive().await
    }

    /// Returns the size of the entries that have arrived although they were not wanted.
    pub(in crate::queue) fn buffered_bytes(&self) -> usize {
        self.consumer.buffered_bytes()
    }

    /// Decodes an entry from [`Self::next`], and pushes its messages.
    pub(in crate::queue) async fn push(
        &mut self,
        delivery: Delivery,
        queue: &Arc<Queue>,
        messages: &mut Messages,
        now_ms: u64,
    ) -> Result<(), TopicError> {
        let position = delivery.position;
        let decoded = super::decode(&self.converter, &delivery.bytes, queue).await?;
        self.permits -= match delivery.ack_set.as_slice() {
            [] => magnetar_proto_pulsar::message::summarize_entry(&delivery.bytes)
                .map_or(1, |summary| summary.num_messages),
            left => left.iter().map(|word| word.count_ones()).sum(),
        } as i64;
        self.note_received(position);
        let is_redelivered = delivery.redelivery_count > 0 || Some(position) <= self.inherited.last;
        let count = decoded.messages.len() as u32;
        // The message of a producer whose clock is ahead must still expire.
        let due_ms = decoded.due_ms.min(now_ms);
        let is_left = |index: u32| {
            let word = delivery.ack_set.get(index as usize / 64).copied().unwrap_or(0);
            !decoded.is_batch || delivery.ack_set.is_empty() || word >> (index % 64) & 1 == 1
        };
        let mut is_pushed = false;
        for (index, message) in (0..).zip(decoded.messages).filter(|(index, _)| {
            is_left(*index) && Some(position) > self.purged && Some(position) >= self.first
        }) {
            *self.held.entry(position).or_default() += 1;
            let place = Place { position, part: decoded.is_batch.then_some((index, count)) };
            messages.push(message, Some(place), due_ms, is_redelivered, now_ms);
            is_pushed = true;
        }
        if !is_pushed {
            self.acks.push(acked(Place { position, part: None }));
        }
        Ok(())
    }

    fn note_received(&mut self, position: Position) {
        self.received = self.received.max(Some(position));
        let is_before_end = self.received < self.inherited.last;
        self.inherited.entries = if is_before_end { self.inherited.entries.saturating_sub(1) } else { 0 };
        while let Some((_, bytes)) = self.arriving.pop_front_if(|(arriving, _)| *arriving <= position) {
            self.arriving_bytes -= bytes;
        }
    }

    pub(in crate::queue) fn note_written(&mut self, position: Position, body_bytes: u64) {
        if Some(position) > self.received {
            self.arriving.push_back((position, body_bytes));
            self.arriving_bytes += body_bytes;
        }
    }

    /// Returns the unread messages that count against a length limit. Other protocols' messages count once they are read.
    pub(in crate::queue) fn known_unread(&self) -> Amount {
        Amount { messages: self.inherited.entries + self.arriving.len() as u64, bytes: self.arriving_bytes }
    }

    /// Returns the part of the backlog that has not been received. A batch counts as one message.
    pub(in crate::queue) async fn unread(&mut self) -> Result<Depth, TopicError> {
        self.flush();
        let depth = self.topic.depth(SUBSCRIPTION).await?;
        self.first = depth.first;
        let removed = self.held.keys().take_while(|position| Some(**position) < depth.first).count();
        let entries = depth.entries.saturating_sub((self.held.len() - removed) as u64);
        if entries == 0 {
            // An operator or the topic's TTL may have removed the entries.
            (self.inherited.entries, self.arriving_bytes) = (0, 0);
            self.arriving.clear();
        }
        Ok(Depth { entries, ..depth })
    }

    /// Returns the start of the backlog if the queue still has entries before it, as far as [`Self::unread`] has seen.
    pub(in crate::queue) fn removed_before(&self) -> Option<Position> {
        self.first.filter(|first| self.held.keys().next().is_some_and(|held| held < first))
    }

    pub(in crate::queue) fn has_received(&self, position: Option<Position>) -> bool {
        self.received >= position
    }

    fn release(&mut self, position: Position) {
        let left = self.held.get_mut(&position).expect("the queue holds the message that it releases");
        *left -= 1;
        if *left == 0 {
            self.held.remove(&position);
        }
    }

    pub(in crate::queue) fn acknowledge(&mut self, place: Place) {
        self.release(place.position);
        self.acks.push(acked(place));
    }

    /// Acknowledges messages as part of a transaction. The topic delivers them again if that aborts.
    pub(in crate::queue) fn acknowledge_in(
        &mut self,
        places: Vec<Place>,
        claim: Claim,
    ) -> BoxFuture<'static, Result<(), TransactionError>> {
        places.iter().for_each(|place| self.release(place.position));
        self.consumer.acknowledge_in(
            Acks { cumulative: false, entries: places.into_iter().map(acked).collect() },
            claim,
        )
    }

    pub(in crate::queue) fn flush(&mut self) {
        if !self.acks.is_empty() {
            self.consumer
                .acknowledge_unconfirmed(Acks { cumulative: false, entries: std::mem::take(&mut self.acks) });
        }
    }

    /// Removes the unread entries up to `last`. If the queue holds other entries, which must stay in the backlog, the
    /// removed ones are read and acknowledged one by one.
    pub(in crate::queue) async fn purge(&mut self, last: Option<Position>) -> Result<(), TopicError> {
        self.flush();
        self.purged = self.purged.max(last);
        if self.held.is_empty() {
            // Later entries, which another protocol has published meanwhile, are removed as well.
            self.topic.skip_all(SUBSCRIPTION).await?;
        }
        Ok(())
    }
}

fn acked(Place { position, part }: Place) -> Acked {
    let Some((index, count)) = part else {
        return Acked { position, remaining: Vec::new(), batch_size: None };
    };
    let mut remaining =
        Vec::from_iter((0..count).step_by(64).map(|first| u64::MAX >> (64 - (count - first).min(64))));
    remaining[index as usize / 64] &= !(1 << (index % 64));
    Acked { position, remaining, batch_size: Some(count) }
}
