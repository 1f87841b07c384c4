//! Passes the commands of a queue's consumers to the topic's engine, and turns its deliveries into the protocol's messages.

use std::collections::BTreeMap;
use std::sync::Arc;

use magnetar_broker_topic::accounts::{Charge, Purpose};
use magnetar_broker_topic::dispatch::{Ending, MessageId, Part};
use magnetar_broker_topic::{
    self as topic, ConsumerKey, Converter, Handle, InProcess, LengthLimit, QueueCommand, QueueOpened,
    QueueOptions, Subscribe, TopicError,
};

use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::message::summarize_entry;

use super::dead_letters::DeadLetters;
use super::task::Task;
use super::{
    ClientId, Closed, ConsumerSpec, Delivery, Event, FIRST_DELIVERY_ID, Lease, Resumption, Settlement, log,
    subscribing,
};
use crate::QueueLayer;
use crate::contract::{Message, Place};
use crate::definition::{Overflow, Queue, QueueKind};
use crate::error::{ErrorCode, QueueError};
use crate::forms::{Mark, amqp};
use crate::neutral::{self, Form};
use crate::subscribers::selector_properties;

/// Number of low bits in a consumer's key that count within its client. The other bits name the client.
const CONSUMER_BITS: u32 = 24;
/// Size from which a message is charged on its way to its connection. The consumers' credit bounds smaller ones.
const CHARGED_BYTES_MIN: usize = 2 << 10;

/// The queue's attachment to the subscription of its topic.
pub(super) struct Engine {
    pub(super) events: InProcess,
    pub(super) key: ConsumerKey,
    pub(super) opened: QueueOpened,
    /// The first place of a subscription that is not durable.
    pub(super) started_at: Option<Place>,
    /// The entry at which such a subscription goes on after a move. Its client has received no later one.
    resumed_at: Option<Position>,
    converter: Converter,
    /// The commands that [`Self::flush`] sends, and the epoch that they will have.
    pub(super) commands: Vec<QueueCommand>,
    epoch: u64,
    /// The consumers by the ids in their keys.
    consumers: BTreeMap<u64, Consumer>,
    /// The consumers whose credit was taken back, by the ids in their keys.
    pauses: BTreeMap<u64, Pause>,
    /// The epoch of the last delivery.
    delivered_epoch: u64,
    /// The messages of the batch that is being delivered.
    batch: Option<((Position, Form), Vec<Message>, Charge)>,
}

struct Consumer {
    /// The consumer's id within its connection.
    id: u64,
    is_exclusive: bool,
    allowed: u64,
    /// The client's epoch, and the engine's epoch from which it applies.
    epoch: u32,
    epoch_since: u64,
    /// Number of its deliveries, and the id of the last one.
    delivered: u64,
    last_delivery: Option<u64>,
    /// Number of deliveries that the client had received when it last took the credit back. The others are outdated.
    accepted: u64,
}

/// A consumer gets no new credit until it has given back all outdated deliveries, which later messages would overtake.
#[derive(Default)]
struct Pause {
    withheld: i64,
    /// Whether the engine has taken the credit back, and so produces no further outdated delivery.
    is_confirmed: bool,
}

/// The messages and consumers of one client.
#[derive(Default)]
pub(super) struct Holder {
    name: u64,
    pub(super) form: Form,
    has_joined: bool,
    /// Number of consumers that have yet to be resumed.
    resuming: usize,
    pub(super) held: BTreeMap<u64, MessageId>,
    last_id: u64,
    /// The keys of the consumers by their ids within the connection.
    consumers: BTreeMap<u64, u64>,
    last_consumer: u64,
    /// Number of messages that the client has settled, and how many of them the engine is known to have seen.
    settled: u64,
    confirmed: u64,
    /// An epoch of the engine, and the value of `settled` that it confirms.
    checkpoint: (u64, u64),
}

fn options_of(queue: &Queue, dead_letters: Option<DeadLetters>) -> QueueOptions {
    let settings = &queue.settings;
    let target = dead_letters.map(|target| Arc::new(target) as Arc<dyn topic::DeadLetterTarget>);
    QueueOptions {
        priority_max: settings.priority_max,
        migrated_priority_max: settings.migrated_priority_max,
        message_ttl_ms: settings.message_ttl_ms,
        limit: LengthLimit { messages: settings.length_max, bytes: settings.bytes_max },
        drops_head: settings.overflow == Overflow::DropHead,
        failed_attempts_max: settings.delivery_limit,
        has_single_active_consumer: settings.has_single_active_consumer,
        is_deleted_when_unused: queue.is_auto_deleted || settings.expires_ms.is_some(),
        retry_delay: settings.retry_delay,
        groups_of: settings.has_groups.then_some(amqp::groups_of as topic::GroupsOf),
        describe: if settings.follows_jms { neutral::jms_traits } else { amqp::traits },
        dead_letters: target.clone().filter(|_| settings.dead_letters.is_some()),
        poisoned_letters: target,
        keeps_exhausted: false,
        expires_anywhere: settings.follows_jms,
        is_always_attached: queue.is_declared(),
    }
}

impl Engine {
    pub(super) async fn attach(
        layer: &QueueLayer,
        queue: &Queue,
        topic: &Handle,
        dead_letters: Option<DeadLetters>,
        start: Option<Place>,
    ) -> Result<Engine, Closed> {
        let options = options_of(queue, dead_letters);
        let key = ConsumerKey { connection: layer.service.new_client_id(), consumer_id: 0 };
        let events =
            InProcess::new(topic.clone(), key.connection).charged_to(layer.account_of(queue.namespace()));
        let founder = ConsumerKey { consumer_id: subscribing::FOUNDER, ..key };
        let mut started_at = None;
        if let Some(subscriber) = queue.subscriber() {
            started_at = subscribing::found(layer, queue, subscriber, &events, founder, start).await?;
        }
        let opened = topic.attach_queue(queue.subscription(), key, events.client(), options).await?;
        if queue.subscriber().is_some() {
            topic.close_consumer(founder).await?;
        }
        let converter = topic.converter().await?;
        // A retroactive subscriber may be reading again what it has seen over an earlier connection.
        let reads_once =
            queue.subscriber().is_some_and(|subscriber| !subscriber.is_durable && !subscriber.is_retroactive);
        Ok(Engine {
            events,
            key,
            opened,
            started_at,
            resumed_at: start.filter(|_| reads_once).map(Position::from),
            converter,
            commands: Vec::new(),
            epoch: 1,
            consumers: BTreeMap::new(),
            pauses: BTreeMap::new(),
            delivered_epoch: 0,
            batch: None,
        })
    }

    /// Returns whether an earlier owner may have delivered a message without a record of it.
    fn is_doubtful(&self, id: MessageId) -> bool {
        // A resumed subscription repeats only the start of a batch that its client has received in part.
        let may_repeat = self.resumed_at.is_none_or(|first| id.position == first && id.part.is_some());
        may_repeat && Some(id.position) <= self.opened.doubtful_through
    }

    pub(super) fn configure(&mut self, queue: &Queue, dead_letters: Option<DeadLetters>) {
        self.commands.push(QueueCommand::Configure(Box::new(options_of(queue, dead_letters))));
        self.flush();
    }

    pub(super) fn flush(&mut self) {
        if !self.commands.is_empty() {
            self.events.topic().command_queue(self.key, self.epoch, std::mem::take(&mut self.commands));
            self.epoch += 1;
        }
    }

    pub(super) fn consumers(&self) -> u64 {
        self.consumers.len() as u64
    }

    /// Takes a new client over, with the messages that it still holds.
    pub(super) fn resume(&mut self, client: ClientId, holder: &mut Holder, resumption: Resumption) {
        holder.name = resumption.name;
        holder.form = resumption.form;
        holder.last_id = resumption.last_id;
        holder.resuming = resumption.consumers;
        for (id, lease) in resumption.held {
            if let Some(message) = lease.message(self.opened.generation) {
                holder.held.insert(id, message);
            }
        }
        if !holder.held.is_empty() {
            self.join(client, holder);
        }
        if holder.resuming == 0 && holder.name != 0 {
            self.commands.push(QueueCommand::Resumed { name: holder.name });
        }
    }

    pub(super) fn note_resumed_consumer(&mut self, holder: &mut Holder) {
        if holder.resuming == 1 {
            self.commands.push(QueueCommand::Resumed { name: holder.name });
        }
        holder.resuming = holder.resuming.saturating_sub(1);
    }

    /// Registers a client that may hold messages from now on. One that only publishes never joins.
    pub(super) fn join(&mut self, client: ClientId, holder: &mut Holder) {
        if !std::mem::replace(&mut holder.has_joined, true) {
            let held = holder.held.values().copied().collect();
            // RabbitMQ counts a lost connection against all its messages. The handlers of other protocols requeue those
            // that have failed before they leave, so whatever they leave behind was cut off by a broker.
            let when_lost = match holder.form {
                Form::Amqp => Ending::Failed,
                Form::Neutral => Ending::Interrupted,
            };
            self.commands.push(QueueCommand::Join { holder: client, name: holder.name, held, when_lost });
        }
    }

    /// Returns whether the client had a consumer.
    pub(super) fn leave(&mut self, client: ClientId, holder: Holder) -> bool {
        for key in holder.consumers.values() {
            self.consumers.remove(key);
        }
        if holder.has_joined {
            self.commands.push(QueueCommand::Leave { holder: client });
        }
        !holder.consumers.is_empty()
    }

    /// Adds a consumer without credit, unless a limit or an exclusive consumer forbids that.
    pub(super) async fn consume(
        &mut self,
        client: ClientId,
        holder: &mut Holder,
        spec: &ConsumerSpec,
        queue: &Queue,
    ) -> Result<Result<(), QueueError>, Closed> {
        if holder.consumers.contains_key(&spec.id) {
            return Ok(Ok(()));
        }
        if self.consumers.first_key_value().is_some_and(|(_, other)| other.is_exclusive || spec.is_exclusive)
        {
            return Ok(Err(
                ErrorCode::Forbidden.because(format_args!("{} in exclusive use", queue.describe()))
            ));
        }
        let consumer_id = loop {
            holder.last_consumer = holder.last_consumer % ((1 << CONSUMER_BITS) - 1) + 1;
            let key = client << CONSUMER_BITS | holder.last_consumer;
            if !self.consumers.contains_key(&key) {
                break key;
            }
        };
        self.flush();
        let request = Subscribe {
            consumer_name: Some(format!("amqp-{client}-{}", spec.id)),
            // The topic serves lower numbers first.
            priority: -(spec.priority.clamp(-i64::from(i32::MAX), i32::MAX.into()) as i32),
            metadata: selector_properties(spec.selector.as_deref()),
            ..subscribing::request(queue, &self.events, ConsumerKey { consumer_id, ..self.key })
        };
        match self.events.topic().subscribe(request).await {
            Ok(()) => {}
            Err(refusal @ (TopicError::ConsumerBusy { .. } | TopicError::NotAllowed(_))) => {
                return Ok(
                    Err(ErrorCode::Forbidden.because(format_args!("{}: {refusal}", queue.describe()))),
                );
            }
            Err(error) => return Err(error.into()),
        }
        self.join(client, holder);
        holder.consumers.insert(spec.id, consumer_id);
        let consumer = Consumer {
            id: spec.id,
            is_exclusive: spec.is_exclusive,
            allowed: 0,
            epoch: 0,
            epoch_since: 0,
            delivered: 0,
            last_delivery: None,
            accepted: 0,
        };
        self.consumers.insert(consumer_id, consumer);
        self.commands.push(QueueCommand::Consume {
            holder: client,
            consumer: consumer_id,
            was_active: spec.was_active,
            prefetch: if spec.is_unlimited { u32::MAX } else { spec.prefetch },
            takes_all: spec.takes_all,
        });
        Ok(Ok(()))
    }

    /// Returns whether the consumer existed.
    pub(super) fn cancel(&mut self, client: ClientId, holder: &mut Holder, id: u64) -> bool {
        let Some(consumer) = holder.consumers.remove(&id) else { return false };
        self.consumers.remove(&consumer);
        self.commands.push(QueueCommand::Cancel { holder: client, consumer });
        true
    }

    /// Returns the consumer's key if this begins a pause, which the caller must have confirmed.
    pub(super) fn set_credit(&mut self, holder: &Holder, id: u64, total: u64, epoch: u32) -> Option<u64> {
        let key = *holder.consumers.get(&id)?;

        let consumer = self.consumers.get_mut(&key).expect("a holder lists only consumers that exist");
        let change = total.wrapping_sub(std::mem::replace(&mut consumer.allowed, total)).cast_signed();
        let is_new_epoch = std::mem::replace(&mut consumer.epoch, epoch) != epoch;
        if is_new_epoch {
            consumer.epoch_since = self.epoch;
            consumer.accepted = total;
        }
        if let Some(pause) = self.pauses.get_mut(&key) {
            pause.withheld = pause.withheld.saturating_add(change);
            return None;
        }
        self.commands.push(QueueCommand::Credit { consumer: key, change });
        if !is_new_epoch {
            return None;
        }
        self.pauses.insert(key, Pause::default());
        Some(key)
    }

    pub(super) fn confirm_pause(&mut self, key: u64) {
        if let Some(pause) = self.pauses.get_mut(&key) {
            pause.is_confirmed = true;
        }
    }

    /// Settles messages. One that the client does not hold is ignored.
    pub(super) fn settle(&mut self, client: ClientId, holder: &mut Holder, ids: &[u64], how: Settlement) {
        holder.settled += ids.len() as u64;
        if holder.checkpoint.1 == holder.confirmed {
            holder.checkpoint = (self.epoch, holder.settled);
        }
        let how = match how {
            Settlement::Acknowledge => topic::Settlement::Acknowledge,
            Settlement::Reject if holder.form == Form::Neutral => topic::Settlement::Poison,
            Settlement::Reject => topic::Settlement::Reject,
            Settlement::Requeue => topic::Settlement::Requeue,
            Settlement::Release => topic::Settlement::Release,
            Settlement::Interrupt => topic::Settlement::Interrupt,
        };
        let messages = ids.iter().filter_map(|id| holder.held.remove(id)).collect();
        self.commands.push(QueueCommand::Settle { holder: client, messages, how });
    }

    /// Decodes one message. Returns `None` for a batch without messages.
    async fn decode(
        &mut self,
        stored: &topic::Delivery,
        id: MessageId,
        layer: &QueueLayer,
        queue: &Arc<Queue>,
        form: Form,
    ) -> Result<Option<Message>, TopicError> {
        let Some(part) = id.part else {
            return Ok(log::decode(&self.converter, &stored.bytes, queue, form).await?.messages.pop());
        };
        let batch = match self.batch.take().filter(|(known, ..)| *known == (id.position, form)) {
            Some(known) => known,
            None => {
                let messages = log::decode(&self.converter, &stored.bytes, queue, form).await?.messages;
                let charge = layer
                    .account_of(queue.namespace())
                    .charge(Purpose::Queues, messages.iter().map(Message::cost).sum());
                ((id.position, form), messages, charge)
            }
        };
        // A batch that cannot be decoded has one message, which stands for each of its parts.
        let message = batch.1.get(part.index as usize).or(batch.1.last()).cloned();
        if part.index + 1 < part.size && !batch.2.is_exhausted() {
            self.batch = Some(batch);
        }
        Ok(message)
    }
}

fn message_id(stored: &topic::Delivery) -> MessageId {
    let set_word = (0..).zip(&stored.ack_set).find(|(_, word)| **word != 0);
    let part = set_word.map(|(number, word): (u32, _)| {
        let index = 64 * number + word.trailing_zeros();
        Part { index, size: summarize_entry(&stored.bytes).map_or(index + 1, |summary| summary.num_messages) }
    });
    MessageId { position: stored.position, part }
}

impl Task {
    /// Ends the pauses whose outdated deliveries are all back. `is_drained` says that the engine has no event waiting.
    pub(super) fn end_pauses(&mut self, is_drained: bool) {
        let Some(engine) = &mut self.engine else { return };
        engine.pauses.retain(|key, pause| {
            let client = self.clients.get(&(key >> CONSUMER_BITS));
            let Some((consumer, client)) = engine.consumers.get(key).zip(client) else { return false };
            let has_sent_all =
                (is_drained && pause.is_confirmed) || engine.delivered_epoch >= consumer.epoch_since;
            let last_outdated = consumer.last_delivery.filter(|_| consumer.delivered > consumer.accepted);
            let is_over =
                has_sent_all && last_outdated.is_none_or(|id| !client.holder.held.contains_key(&id));
            if is_over {
                engine.commands.push(QueueCommand::Credit { consumer: *key, change: pause.withheld });
            }
            !is_over
        });
    }

    pub(super) async fn on_delivered(&mut self, stored: topic::Delivery) -> Result<(), Closed> {
        let client = stored.consumer_id >> CONSUMER_BITS;
        let engine = self.engine.as_mut().expect("only an engine delivers");
        engine.delivered_epoch = stored.epoch.unwrap_or(0);

        let Some(consumer) = engine.consumers.get(&stored.consumer_id) else {
            let messages = vec![message_id(&stored)];
            engine.commands.push(QueueCommand::Settle {
                holder: client,
                messages,
                how: topic::Settlement::Release,
            });
            return Ok(());
        };
        let is_outdated = stored.epoch.unwrap_or(0) < consumer.epoch_since;
        let epoch = consumer.epoch.wrapping_sub(is_outdated.into());
        let consumer = consumer.id;
        if let Some(delivery) = self.translate(client, &stored).await? {
            if let Some(known) =
                self.engine.as_mut().and_then(|engine| engine.consumers.get_mut(&stored.consumer_id))
            {
                known.delivered += 1;
                known.last_delivery = Some(delivery.id);
            }
            self.send(client, Event::Delivered { consumer, epoch, delivery });
        } else if let Some(engine) = &mut self.engine {
            engine.commands.push(QueueCommand::Credit { consumer: stored.consumer_id, change: 1 });
        }
        Ok(())
    }

    /// Returns the delivery for a client, or `None` if the client has left or the entry has no message.
    pub(super) async fn translate(
        &mut self,
        client: ClientId,
        stored: &topic::Delivery,
    ) -> Result<Option<Delivery>, Closed> {
        let (Some(engine), Some(found)) = (&mut self.engine, self.clients.get_mut(&client)) else {
            return Ok(None);
        };
        let id = message_id(stored);
        let form = found.holder.form;
        let Some(mut message) = engine.decode(stored, id, &self.layer, &self.queue, form).await? else {
            engine.commands.push(QueueCommand::Settle {
                holder: client,
                messages: vec![id],
                how: topic::Settlement::Acknowledge,
            });
            return Ok(None);
        };
        if stored.redelivery_count > 0 && form == Form::Neutral {
            message = neutral::with_failed_attempts(message, stored.redelivery_count);
        } else if stored.redelivery_count > 0 && self.queue.settings.kind == QueueKind::Quorum {
            message = amqp::mark(message, Mark::FailedAttempts(stored.redelivery_count));
        }
        let holder = &mut found.holder;
        holder.last_id = holder.last_id.max(FIRST_DELIVERY_ID) + 1;
        holder.held.insert(holder.last_id, id);
        if stored.epoch.is_some_and(|epoch| epoch >= holder.checkpoint.0) {
            holder.confirmed = holder.checkpoint.1;
            holder.checkpoint = (engine.epoch, holder.settled);
        }

        let cost = message.cost();
        Ok(Some(Delivery {
            id: holder.last_id,
            is_copy: false,
            is_redelivered: stored.redelivery_count > 0 || stored.was_interrupted || engine.is_doubtful(id),
            lease: Some(Lease::new(engine.opened.generation, id)),
            settled: holder.confirmed,
            message: Box::new(message),
            _charge: (cost >= CHARGED_BYTES_MIN)
                .then(|| Box::new(self.account.charge(Purpose::Responses, cost))),
        }))
    }
}
