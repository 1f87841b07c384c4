//! Translates pops into pulls from the topic's engine, which keeps the leases, their invisible times and the attempts.
//!
//! A client names a message by its offset, and the engine by its position. This module maps one to the other, applies the
//! consumer's filter, and stores dead letters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};
use magnetar_broker_message::{Entry, Expansion};
use magnetar_broker_topic::accounts::{Charge, Purpose};
use magnetar_broker_topic::dispatch::MessageId;
use magnetar_broker_topic::{
    Acks, ConsumerKey, Converter, DeadLetterTarget, Exit, InProcess, NO_HOLDER, PullTerms, Pulled,
    PulledMessage, QueueCommand, QueueOptions, Settlement,
};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::Position;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::Partition;
use super::group::Group;
use super::reading::{Found, INLINE_DECODING_BYTES};
use crate::calls::{Pop, Reply};
use crate::failure::{Failure, Kind, Outcome};
use crate::filter::STEPS_PER_TURN;
use crate::{RocketMqBroker, entries, sending};

const POP_BYTES_MAX: usize = 1 << 20;
/// Maximum number of messages that one pop examines, if its filter selects none of them.
const EXAMINED_MAX: usize = 10_000;
/// Maximum number of remembered offsets. Any other message is read again to find its position.
const OFFSETS_MAX: usize = 50_000;
/// The lease of a message that is about to be rejected.
const REJECTING_TIME: Duration = Duration::from_secs(5);
const LEAVING_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A group's attachment to the engine. Dropping it leaves the leases in force.
pub(super) struct Engine {
    connection: InProcess,
    key: ConsumerKey,
    retries_max: u32,
    /// The popped messages by their offsets.
    popped: Mutex<BTreeMap<u64, MessageId>>,
    /// The entry that was popped last, and the offset after it.
    last_entry: Mutex<Option<(Position, u64)>>,
    /// The messages of a batch that the next pop continues.
    batch: Mutex<Option<(Vec<Found>, Charge)>>,
}

impl Engine {
    fn send(&self, command: QueueCommand) {
        self.connection.topic().command_queue(self.key, 0, vec![command]);
    }

    fn settle(&self, messages: Vec<MessageId>, how: Settlement) {
        if !messages.is_empty() {
            self.send(QueueCommand::Settle { holder: NO_HOLDER, messages, how });
        }
    }

    /// Frees the decoded batch, and forgets the offsets before the group's.
    pub(super) fn trim(&self, first: u64) {
        *self.batch.lock() = None;
        let mut popped = self.popped.lock();
        while popped.first_key_value().is_some_and(|(offset, _)| *offset < first)
            || popped.len() > OFFSETS_MAX
        {
            popped.pop_first();
        }
    }

    /// Returns the offset of an entry's first message. An entry from before the topic was indexed does not carry it.
    async fn offset_of(&self, entry: &Entry) -> Outcome<u64> {
        let last = *self.last_entry.lock();
        let offset = self.connection.topic().first_index_of(entry, last).await?;
        *self.last_entry.lock() = Some((entry.position, offset + u64::from(entry.summary.num_messages)));
        Ok(offset)
    }

    /// Decodes pulled messages. Returns them, and the ids that stand for no message, such as compacted ones.
    async fn decode(
        &self,
        partition: &Partition,
        pulled: &[PulledMessage],
    ) -> Outcome<(Vec<Found>, Vec<MessageId>)> {
        let mut inline = Expansion::new(INLINE_DECODING_BYTES);
        let mut of_entry = self.batch.lock().take().map(|(messages, _)| messages).unwrap_or_default();
        let mut messages = Vec::with_capacity(pulled.len());
        let mut empty = Vec::new();
        for PulledMessage { id, entry, delivery, .. } in pulled {
            if of_entry.first().is_none_or(|known| known.id.position != id.position) {
                let indexed = Entry { index: self.offset_of(entry).await?, ..entry.clone() };
                of_entry = partition.messages_of(&indexed, entry.bytes.clone(), &mut inline).await?;
            }
            let found = match id.part {
                None => of_entry.pop(),
                Some(_) => {
                    of_entry.binary_search_by_key(id, |found| found.id).ok().map(|at| of_entry[at].clone())
                }
            };
            match found {
                Some(mut found) => {
                    found.message.retries = delivery.redelivery_count;
                    messages.push(Found { id: *id, ..found });
                }
                None => empty.push(*id),
            }
        }
        if of_entry.last().is_some_and(|last| pulled.last().is_some_and(|popped| popped.id < last.id)) {
            let charge =
                partition.account.charge(Purpose::Queues, of_entry.iter().map(Found::memory_bytes).sum());
            *self.batch.lock() = (!charge.is_scarce()).then_some((of_entry, charge));
        }
        Ok((messages, empty))
    }
}

impl Group {
    /// Returns the engine, and attaches it if necessary. `pop` has the settings, unless the caller only settles a message.
    async fn engine(
        &self,
        rocketmq: &RocketMqBroker,
        partition: &Partition,
        pop: Option<&Pop>,
    ) -> Outcome<Arc<Engine>> {
        let attached = || {
            let fits = |engine: &Arc<Engine>| pop.is_none_or(|pop| pop.retries_max == engine.retries_max);
            self.engine.lock().clone().filter(fits)
        };
        if let Some(engine) = attached() {
            return Ok(engine);
        }
        let _turn = self.attaching.lock().await;
        match attached() {
            Some(engine) => Ok(engine),
            None => self.attach(rocketmq, partition, pop).await,
        }
    }

    #[magnetar_common::boxed]
    async fn attach(
        &self,
        rocketmq: &RocketMqBroker,
        partition: &Partition,
        pop: Option<&Pop>,
    ) -> Outcome<Arc<Engine>> {
        self.detach();
        let start = async {
            if pop.is_some_and(|pop| pop.starts_at_oldest) {
                Ok(0)
            } else {
                partition.default_start(rocketmq).await
            }
        };
        self.offset_or_start(rocketmq, partition, start).await?;
        // No message is exhausted before a pop has brought the group's limit.
        let retries_max = pop.map_or(u32::MAX, |pop| pop.retries_max);
        let dead_letters = DeadLetters {
            rocketmq: rocketmq.clone(),
            topic: partition.name.without_partition(),
            group: self.name.clone(),
            converter: partition.converter.clone(),
            latest: Arc::default(),
        };
        let options = QueueOptions {
            failed_attempts_max: Some(retries_max),
            dead_letters: Some(Arc::new(dead_letters)),
            ..QueueOptions::default()
        };
        let key = ConsumerKey { connection: rocketmq.service.new_client_id(), consumer_id: 0 };
        let connection = InProcess::new(partition.topic.clone(), key.connection);
        partition.topic.attach_queue(&self.name, key, connection.client(), options).await?;
        let (popped, last_entry, batch) = Default::default();
        let engine = Arc::new(Engine { connection, key, retries_max, popped, last_entry, batch });
        *self.engine.lock() = Some(Arc::clone(&engine));
        Ok(engine)
    }

    /// Ends the attachment, although requests may still wait for it.
    pub(super) fn detach(&self) {
        if let Some(engine) = self.engine.lock().take() {
            engine.connection.topic().connection_closed(engine.key.connection);
        }
    }

    /// Returns the engine's reply. If the engine has ended, the caller repeats its request.
    async fn reply_of<T>(&self, engine: &Arc<Engine>, reply: oneshot::Receiver<T>) -> Outcome<T> {
        reply.await.map_err(|_| {
            self.engine.lock().take_if(|current| Arc::ptr_eq(current, engine));
            Kind::Moved.because("the queue has moved, or the group was reset")
        })
    }

    pub(super) async fn pop(
        &self,
        rocketmq: &RocketMqBroker,
        partition: &Partition,
        pop: &Pop,
    ) -> Outcome<Reply> {
        let filter = pop.filter.parse()?;
        let engine = self.engine(rocketmq, partition, Some(pop)).await?;
        let terms = PullTerms {
            holder: NO_HOLDER,
            count_max: pop.count_max,
            bytes_max: POP_BYTES_MAX,
            invisible_for: Some(pop.invisible_for),
            is_ordered: pop.is_ordered,
            has_others: false,
        };
        let mut steps = 0;
        let mut examined = 0;
        while examined < EXAMINED_MAX && steps < STEPS_PER_TURN {
            let (reply, pulled) = oneshot::channel();
            engine.send(QueueCommand::Pull { terms, reply });
            let Pulled { messages: pulled, .. } = self.reply_of(&engine, pulled).await?;
            if pulled.is_empty() {
                break;
            }
            examined += pulled.len();
            let release = |failure: Failure| {
                engine.settle(pulled.iter().map(|message| message.id).collect(), Settlement::Release);
                failure
            };
            let (mut messages, mut skipped) = engine.decode(partition, &pulled).await.map_err(release)?;
            let is_unwanted = |found: &mut Found| !filter.selects(&found.message.properties, &mut steps);
            skipped.extend(messages.extract_if(.., is_unwanted).map(|found| found.id));
            engine.settle(skipped, Settlement::Acknowledge);
            if !messages.is_empty() {
                engine.popped.lock().extend(messages.iter().map(|found| (found.offset, found.id)));
                return Ok(Reply::with_payload(partition.encode(rocketmq, &messages)));
            }
        }
        if steps >= STEPS_PER_TURN {
            partition.account.next_turn().await;
        }
        Ok(Reply::with_payload(Bytes::new()))
    }

    /// Waits until a pop may find a message.
    pub(super) async fn wait_for_pop(&self) {
        let Some(engine) = self.engine.lock().clone() else { return };
        let (reply, woken) = oneshot::channel();
        engine.send(QueueCommand::Watch { is_ordered: self.progress.lock().is_ordered, reply });
        let _ = self.reply_of(&engine, woken).await;
    }

    /// Returns the message at an offset, or `None` if it no longer exists.
    async fn id_at(&self, partition: &Partition, offset: u64) -> Outcome<Option<MessageId>> {
        let known = self.engine.lock().as_ref().and_then(|engine| engine.popped.lock().get(&offset).copied());
        match known {
            Some(id) => Ok(Some(id)),
            None => Ok(partition.find(offset).await?.map(|found| found.id)),
        }
    }

    pub(super) async fn acknowledge(&self, partition: &Partition, offset: u64) -> Outcome {
        if let Some(id) = self.id_at(partition, offset).await? {
            partition.topic.acknowledge_delivered(&self.name, id).await?;
        }
        if let Some(engine) = &*self.engine.lock() {
            engine.popped.lock().remove(&offset);
        }
        Ok(())
    }

    /// Makes a message invisible for another time. Returns `None` if it has left, or was delivered again after `attempt`.
    pub(super) async fn hide(
        &self,
        rocketmq: &RocketMqBroker,
        partition: &Partition,
        offset: u64,
        attempt: Option<u32>,
        invisible_for: Duration,
    ) -> Outcome<Option<MessageId>> {
        let engine = self.engine(rocketmq, partition, None).await?;
        let Some(message) = self.id_at(partition, offset).await? else { return Ok(None) };
        let (reply, is_extended) = oneshot::channel();
        engine.send(QueueCommand::Extend { message, attempt, invisible_for, reply });
        Ok(self.reply_of(&engine, is_extended).await?.then_some(message))
    }

    /// Sends a message to the dead letters, and waits until it has durably left its queue. An ordered consumer goes on to
    /// the next message after that.
    pub(super) async fn give_up(
        &self,
        rocketmq: &RocketMqBroker,
        partition: &Partition,
        offset: u64,
    ) -> Outcome {
        let message = match self.hide(rocketmq, partition, offset, None, REJECTING_TIME).await? {
            Some(message) => {
                self.engine(rocketmq, partition, None).await?.settle(vec![message], Settlement::Reject);
                message
            }
            None => return Ok(()),
        };
        let has_left = async {
            let is_left = |parts: &Vec<u64>| {
                message.part.is_none_or(|part| parts.is_empty() || has_part(parts, part.index))
            };
            while partition
                .topic
                .unacknowledged(&self.name, vec![message.position])
                .await?
                .iter()
                .flatten()
                .any(is_left)
            {
                rocketmq.service.clock.sleep(LEAVING_POLL_INTERVAL).await;
            }
            partition
                .topic
                .acknowledge_for(&self.name, Acks { cumulative: false, entries: vec![message.into()] })
                .await
        };
        let left = rocketmq.within(REJECTING_TIME, has_left).await;
        Ok(left.ok_or_else(|| Kind::Unavailable.because("the dead letter is not stored yet"))??)
    }
}

fn has_part(parts: &[u64], index: u32) -> bool {
    parts.get(index as usize / 64).is_some_and(|word| word >> (index % 64) & 1 == 1)
}

/// Stores a group's dead letters.
#[derive(Clone)]
struct DeadLetters {
    rocketmq: RocketMqBroker,
    topic: TopicName,
    group: String,
    converter: Converter,
    /// Resolves when the latest dead letter is done. Each waits for the one before it, so that they keep their order.
    latest: Arc<Mutex<Option<oneshot::Receiver<()>>>>,
}

impl DeadLetterTarget for DeadLetters {
    fn store(
        &self,
        id: MessageId,
        entry: Bytes,
        _: Exit,
        attempts: u32,
    ) -> BoxFuture<'static, Result<(), String>> {
        let DeadLetters { rocketmq, topic, group, converter, latest } = self.clone();
        let (turn, done) = oneshot::channel();
        let previous = latest.lock().replace(done);
        let store = async move {
            let _turn = turn;
            OptionFuture::from(previous).await;
            let mut messages = converter.run(entry, entries::decode).await?;
            // A batch that cannot be decoded has one message, which stands for each of its parts.
            let index = id.part.map_or(0, |part| part.index as usize).min(messages.len().saturating_sub(1));
            let Some(mut message) = messages.get_mut(index).and_then(Option::take) else { return Ok(()) };
            message.retries = attempts;
            sending::store_dead_letter(&rocketmq, &topic, &group, message).await
        };
        store.map(|stored: Outcome| stored.map_err(|failure| failure.reason)).boxed()
    }
}
