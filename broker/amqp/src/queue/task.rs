//! Drives one queue: takes its clients' commands, writes to and reads from its topic, and keeps its timers.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::{FuturesUnordered, StreamExt};
use magnetar_broker_core::client::ClientError;
use magnetar_broker_message::Expansion;
use magnetar_broker_topic::Timer;
use magnetar_broker_topic::accounts::{Charge, Purpose};
use tokio::sync::mpsc;

use super::dead_letters::DeadLetters;
use super::log::{Log, Reader, Written};
use super::messages::{Action, Amount, Messages, Place};
use super::rates::Rates;
use super::requests::{OpenRequest, PublishRate};
use super::stream::StreamConsumer;
use super::{ClientId, Closed, Command, Event, Input, Outcome, Publish, Sink};
use crate::Amqp;
use crate::dead_letter::{DeadLetter, Reason};
use crate::exception::{Code, Exception};
use crate::message::{self, Message};
use crate::topology::{Overflow, Queue};

/// Maximum number of inputs of one kind that are handled before the other kinds get a turn.
const BATCH_MAX: usize = 512;
/// Time without clients after which an empty, durable queue is unloaded.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before a failed deletion is retried, and between checks whether the tenant has memory again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time for which an ending queue waits for the receipts of the entries that it has sent.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Client {
    pub(super) sink: Sink,
    /// Number of the client's messages that the topic has not confirmed yet.
    pub(super) unconfirmed: usize,
    pub(super) streams: BTreeMap<u64, StreamConsumer>,
}

pub(super) struct Task {
    pub(super) amqp: Amqp,
    pub(super) queue: Arc<Queue>,
    pub(super) messages: Messages,
    /// The topic, unless the queue is in memory.
    pub(super) log: Option<Log>,
    pub(super) clients: BTreeMap<ClientId, Client>,
    pub(super) requests: Vec<OpenRequest>,
    /// The acknowledgements of transactions that are being written. Each sends its reply, and returns whether it succeeded.
    pub(super) acknowledging: FuturesUnordered<BoxFuture<'static, bool>>,
    pub(super) rate: PublishRate,
    /// The time of the last consumer, get or declaration.
    pub(super) used_at: Duration,
    /// The time at which the queue deletes itself, because its last consumer has gone or a deletion has failed.
    pub(super) delete_at: Option<Duration>,
    /// The time at which the last client left.
    left_at: Duration,
    dead_letters: Option<Box<DeadLetters>>,
    /// The rate limits of a queue in memory.
    pub(super) rates: Box<Rates>,
    pub(super) charge: Charge,
}

/// Runs a queue until it is deleted, moves or is idle, and then closes all links to it.
pub(super) async fn run(amqp: Amqp, queue: Arc<Queue>, mut inbox: mpsc::UnboundedReceiver<Input>) {
    let (closed, mut sinks) = match Task::open(&amqp, &queue).await {
        Ok(mut task) => {
            let Err(closed) = task.run(&mut inbox).await;
            amqp.within(DRAIN_TIMEOUT, task.report_last_receipts()).await;
            (closed, Vec::from_iter(task.clients.into_values().map(|client| client.sink)))
        }
        Err(closed) => (closed, Vec::new()),
    };
    amqp.state.queues.remove(&queue);
    while let Ok(input) = inbox.try_recv() {
        if let Input::Join(_, sink) = input {
            sinks.push(sink);
        }
    }
    sinks.iter().for_each(|sink| sink.send(Event::Closed(closed.clone())));
}

impl Task {
    async fn open(amqp: &Amqp, queue: &Arc<Queue>) -> Result<Task, Closed> {
        // The queue is in the registry already, so a later deletion reaches its inbox.
        amqp.state.topology.current(queue).ok_or(Closed::Missing)?;
        let log = OptionFuture::from(queue.is_stored().then(|| Box::pin(Log::open(amqp, queue))))
            .await
            .transpose()?;
        let now = amqp.service.clock.now();
        Ok(Task {
            amqp: amqp.clone(),
            queue: Arc::clone(queue),
            messages: Messages::new(queue.settings.clone()),
            log,
            clients: BTreeMap::new(),
            requests: Vec::new(),
            acknowledging: FuturesUnordered::new(),
            rate: PublishRate::new(now),
            used_at: now,
            delete_at: None,
            left_at: now,
            dead_letters: queue.settings.dead_letters.is_some().then(|| Box::new(DeadLetters::new(amqp))),
            rates: Box::default(),
            charge: amqp.account_of(queue.namespace()).charge(Purpose::Queues, 0),
        })
    }

    async fn run(&mut self, inbox: &mut mpsc::UnboundedReceiver<Input>) -> Result<Infallible, Closed> {
        let mut timer = Timer::new(Arc::clone(&self.amqp.service.clock));
        let mut armed: Option<Duration> = None;
        let queue = Arc::clone(&self.queue);
        loop {
            if self.log.is_none() && self.rates.is_outdated(&self.amqp) {
                Box::pin(self.rates.update(&self.amqp, &queue)).await;
            }
            self.take_what_has_arrived(inbox).await?;
            if !self.requests.is_empty() || self.delete_at.is_some() {
                Box::pin(self.serve_requests()).await?;
                self.advance();
            }
            self.reader().into_iter().for_each(Reader::flush);
            self.charge.set(self.held_bytes());
            if self.must_give_back() {
                return Err(Closed::Retry("the queue was unloaded because others needed its memory".into()));
            }
            // A timer that fires early costs less than setting it anew for each message.
            armed = armed.into_iter().chain(self.deadline()).min();
            timer.set(armed);
            let wanted = self.readable();
            let (topic, writer, reader) = match &mut self.log {
                Some(Log { topic, writer, reader }) => (Some(&*topic), Some(writer), reader.as_mut()),
                None => (None, None, None),
            };
            // The reader of any other queue reports that its topic has closed.
            let topic = topic.filter(|_| reader.is_none());
            let dead_letters = self.dead_letters.as_mut();
            tokio::select! {
                biased;
                () = timer.expired() => {
                    armed = None;
                    Box::pin(self.on_timer()).await?;
                }
                Some(written) = OptionFuture::from(writer.map(|writer| writer.next())) => self.on_written(written),
                Some(input) = inbox.recv() => self.on_input(input).await?,
                Some(read) = OptionFuture::from(reader.map(|reader| reader.next(wanted))) => self.on_read(read).await?,
                Some(place) = OptionFuture::from(dead_letters.map(|letters| letters.next(&queue))) => self.acknowledge(place),
                Some(is_done) = self.acknowledging.next() => if !is_done {
                    // Only the topic knows now whether the messages are still in the backlog.
                    return Err(Closed::Retry("an acknowledgement in a transaction has failed".into()));
                },
                Some(()) = OptionFuture::from(topic.map(|topic| topic.closed())) => return Err(ClientError::Detached.into()),
            }
        }
    }

    /// Handles a batch from each source without waiting, so that none of them starves the others.
    async fn take_what_has_arrived(
        &mut self,
        inbox: &mut mpsc::UnboundedReceiver<Input>,
    ) -> Result<(), Closed> {
        for _ in 0..BATCH_MAX {
            let Ok(input) = inbox.try_recv() else { break };
            self.on_input(input).await?;
        }
        for _ in 0..BATCH_MAX {
            let Some(written) = self.log.as_mut().and_then(|log| log.writer.next().now_or_never()) else {
                break;
            };
            self.on_written(written);
        }
        for _ in 0..BATCH_MAX {
            let Some(place) =
                self.dead_letters.as_mut().and_then(|letters| letters.next(&self.queue).now_or_never())
            else {
                break;
            };
            self.acknowledge(place);
        }
        self.accept_throttled();
        self.advance();
        for _ in 0..BATCH_MAX {
            let wanted = self.readable();
            let Some(read) = self.reader().and_then(|reader| reader.next(wanted).now_or_never()) else {
                break;
            };
            self.on_read(read).await?;
        }
        tokio::task::consume_budget().await;
        Ok(())
    }

    pub(super) fn reader(&mut self) -> Option<&mut Reader> {
        self.log.as_mut()?.reader.as_mut()
    }

    pub(super) fn consumers(&self) -> u64 {
        self.messages.consumers()
            + self.clients.values().map(|client| client.streams.len() as u64).sum::<u64>()
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.messages.held_bytes() + self.dead_letters.as_ref().map_or(0, |letters| letters.held_bytes())
    }

    pub(super) fn has_too_many_dead_letters(&self) -> bool {
        self.dead_letters.as_ref().is_some_and(|letters| letters.is_full())
    }

    fn known_unread(&self) -> Amount {
        self.log.as_ref().and_then(|log| log.reader.as_ref()).map(Reader::known_unread).unwrap_or_default()
    }

    /// Lets the messages expire, overflow and go to consumers.
    pub(super) fn advance(&mut self) {
        // The estimate of the unread messages may be too high, so none is dropped for it while the queue can read on.
        let is_full = self.queue.settings.has_length_limit() && self.wanted() == 0;
        let unread = if is_full { self.known_unread() } else { Amount::default() };
        if !self.rates.limits_deliveries() {
            self.messages.deliveries_left = u64::MAX;
            return self.advance_by(unread);
        }
        loop {
            let is_allowed = self.rates.delivery_delay(self.amqp.service.clock.now()).is_zero();
            self.messages.deliveries_left = u64::from(is_allowed);
            self.advance_by(unread);
            if !is_allowed || self.messages.deliveries_left > 0 {
                return;
            }
        }
    }

    fn advance_by(&mut self, unread: Amount) {
        self.messages.advance(self.amqp.service.clock.unix_ms(), unread);
        while let Some(action) = self.messages.poll_action() {
            match action {
                Action::Deliver { client, consumer, epoch, delivery } => {
                    if self.rates.limits_deliveries() {
                        self.rates.count_delivery(delivery.message.body.len(), self.amqp.service.clock.now());
                    }
                    self.send(client, Event::Delivered { consumer, epoch, delivery });
                }
                Action::Remove(item, None) => self.acknowledge(item.place),
                Action::Remove(item, Some(reason)) => self.dead_letter(&item.message, item.place, reason),
            }
        }
    }

    fn dead_letter(&mut self, message: &Message, place: Option<Place>, reason: Reason) {
        let Some((letters, target)) =
            self.dead_letters.as_mut().zip(self.queue.settings.dead_letters.as_ref())
        else {
            return self.acknowledge(place);
        };
        let now_ms = self.amqp.service.clock.unix_ms();
        letters.push(DeadLetter::new(message, self.queue.name(), reason, target, now_ms), place);
    }

    fn acknowledge(&mut self, place: Option<Place>) {
        if let Some((reader, place)) = self.reader().zip(place) {
            reader.acknowledge(place);
        }
    }

    pub(super) fn send(&self, client: ClientId, event: Event) {
        if let Some(client) = self.clients.get(&client) {
            client.sink.send(event);
        }
    }

    async fn on_input(&mut self, input: Input) -> Result<(), Closed> {
        match input {
            Input::Join(id, sink) => {
                _ = self.clients.insert(id, Client { sink, unconfirmed: 0, streams: BTreeMap::new() })
            }
            Input::Leave(id) => {
                let had_streams = self.clients.remove(&id).is_some_and(|client| !client.streams.is_empty());
                self.requests.retain(|request| request.client != id);
                self.rates.throttled.retain(|(client, _)| *client != id);
                self.left_at = self.amqp.service.clock.now();
                if self.messages.leave(id) || had_streams {
                    self.on_consumer_left();
                }
            }
            Input::RecordDeleted => return Err(Closed::Missing),
            Input::Report(reply) => _ = reply.send(Box::pin(self.current_counts()).await?),
            Input::Command(id, command) => self.on_command(id, command).await?,
        }
        Ok(())
    }

    async fn on_command(&mut self, id: ClientId, command: Command) -> Result<(), Closed> {
        let Some(client) = self.clients.get_mut(&id) else { return Ok(()) };
        match command {
            Command::Publish(publish)
                if self.rates.publishing.is_limited() || !self.rates.throttled.is_empty() =>
            {
                client.unconfirmed += 1;
                self.rates.throttled.push_back((id, publish));
                self.accept_throttled();
            }
            Command::Publish(publish) => self.publish(id, publish),
            Command::Credit { consumer, total, epoch } => match client.streams.get(&consumer) {
                Some(stream) => stream.set_credit(total),
                None => self.messages.set_credit(id, consumer, total, epoch),
            },
            Command::Settle { messages, how } => {
                messages.into_iter().for_each(|message| self.messages.settle(id, message, how))
            }
            Command::Resume(spec) => {
                if Box::pin(self.add_consumer(id, &spec)).await?.is_err() {
                    self.send(id, Event::Cancelled { consumer: spec.id });
                }
            }
            Command::Cancel { consumer } => {
                if client.streams.remove(&consumer).is_some() || self.messages.cancel(id, consumer) {
                    self.on_consumer_left();
                }
            }
            Command::Request(request) => self.requests.push(OpenRequest::new(id, request)),
        }
        Ok(())
    }

    fn on_consumer_left(&mut self) {
        self.used_at = self.amqp.service.clock.now();
        if self.queue.record.auto_delete && self.consumers() == 0 {
            self.delete_at = Some(self.used_at);
        }
    }

    /// Publishes the waiting messages that the publish rate allows.
    fn accept_throttled(&mut self) {
        while !self.rates.throttled.is_empty() {
            let now = self.amqp.service.clock.now();
            if !self.rates.publishing.delay(now).is_zero() {
                return;
            }
            let Some((id, publish)) = self.rates.throttled.pop_front() else { return };
            self.rates.publishing.charge(1, publish.entry.len() as u64, now);
            if let Some(client) = self.clients.get_mut(&id) {
                client.unconfirmed -= 1;
            }
            self.publish(id, publish);
        }
    }

    fn publish(&mut self, client: ClientId, Publish { number, entry, claim }: Publish) {
        self.rate.count(|| self.amqp.service.clock.now());
        let queue = Arc::clone(&self.queue);
        let mut amount = Amount::default();
        if queue.settings.has_length_limit() || !queue.is_stored() {
            let now_ms = self.amqp.service.clock.unix_ms();
            let mut decoded = message::decode(&entry, queue.name(), &mut Expansion::largest());
            let message = decoded.messages.pop().expect("an entry of an AMQP publisher has one message");
            let is_delayed = decoded.is_delayed && decoded.due_ms > now_ms;
            if !is_delayed {
                amount = Amount { messages: 1, bytes: message.body.len() as u64 };
            }
            let outcome = if !is_delayed && self.is_refused(amount) {
                if queue.settings.overflow == Overflow::RejectToDeadLetters && !self.is_out_of_memory() {
                    self.dead_letter(&message, None, Reason::MaxLength);
                }
                Some(Outcome::Dropped)
            } else if queue.is_stored() {
                None
            } else if !self.has_room_for(message.cost()) {
                Some(Outcome::Failed(self.memory_exhausted()))
            } else {
                self.messages.push(
                    message,
                    None,
                    if is_delayed { decoded.due_ms } else { now_ms },
                    false,
                    now_ms,
                );
                self.advance();
                self.charge.set(self.held_bytes());
                Some(Outcome::Stored)
            };
            if let Some(outcome) = outcome {
                return self.send(client, Event::Published { number, outcome });
            }
        }
        if let Some((log, sender)) = self.log.as_mut().zip(self.clients.get_mut(&client)) {
            sender.unconfirmed += 1;
            log.writer.push(client, number, entry, claim, amount);
        }
    }

    fn is_refused(&mut self, amount: Amount) -> bool {
        if self.queue.settings.overflow == Overflow::DropHead {
            return false;
        }
        self.advance();
        let writing = self.log.as_ref().map(|log| log.writer.amount()).unwrap_or_default();
        self.messages.refuses(self.known_unread() + writing + amount)
    }

    fn memory_exhausted(&self) -> Exception {
        let queue = self.queue.describe();
        Code::PreconditionFailed.because(format_args!(
            "{queue} is not durable, and its tenant's memory is full; consume, or use a durable queue"
        ))
    }

    fn on_written(&mut self, Written { client, number, amount, result }: Written) {
        if let (Some(reader), Ok(Some(position)), 1) = (self.reader(), &result, amount.messages) {
            reader.note_written(*position, amount.bytes);
        }
        let Some(client) = self.clients.get_mut(&client) else { return };
        client.unconfirmed -= 1;
        let outcome = match result {
            Ok(_) => Outcome::Stored,
            Err(error) => Outcome::Failed(Code::PreconditionFailed.because(error)),
        };
        client.sink.send(Event::Published { number, outcome });
    }

    async fn on_read(
        &mut self,
        read: Result<magnetar_broker_topic::Delivery, ClientError>,
    ) -> Result<(), Closed> {
        let reader = self.log.as_mut().and_then(|log| log.reader.as_mut()).expect("only a reader reads");
        reader.push(read?, &self.queue, &mut self.messages, self.amqp.service.clock.unix_ms()).await?;
        self.advance();
        Ok(())
    }

    /// Reports the entries that a closing topic has still stored, so that their publishers do not resend them.
    async fn report_last_receipts(&mut self) {
        self.reader().into_iter().for_each(Reader::flush);
        while let Some(log) = &mut self.log
            && let Some(written) = log.writer.drain().await
        {
            self.on_written(written);
        }
    }

    fn expires_at(&self) -> Option<Duration> {
        let expires_ms = self.queue.settings.expires_ms.filter(|_| self.consumers() == 0)?;
        Some(self.used_at + Duration::from_millis(expires_ms))
    }

    fn idle_at(&self) -> Option<Duration> {
        let is_empty = self.held_bytes() == 0 && self.log.as_ref().is_some_and(|log| log.writer.is_empty());
        let is_idle = is_empty && self.clients.is_empty() && !self.queue.settings.needs_attention();
        (is_idle && self.delete_at.is_none()).then_some(self.left_at + IDLE_TIMEOUT)
    }

    fn deadline(&self) -> Option<Duration> {
        let clock = &self.amqp.service.clock;
        let of_messages = self
            .messages
            .deadline_ms()
            .map(|at_ms| clock.now() + Duration::from_millis(at_ms.saturating_sub(clock.unix_ms())));
        // A queue counts its backlog again now and then, because operators and policies can shorten it.
        let is_polling = self.is_out_of_memory()
            || (self.known_unread().messages > 0 && self.queue.settings.has_length_limit())
            || (self.log.is_some() && self.messages.consumers() > 0 && self.messages.ready().messages > 0);
        let of_polling = is_polling.then(|| clock.now() + RETRY_DELAY);
        let of_requests = self.requests.iter().filter_map(OpenRequest::deadline).min();
        let of_deletion = self.delete_at.or_else(|| self.expires_at());
        [
            of_messages,
            of_polling,
            of_requests,
            of_deletion,
            self.idle_at(),
            self.throttled_until(),
            self.memory_check_at(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns the time at which a rate limit lets a waiting publish or delivery pass.
    fn throttled_until(&self) -> Option<Duration> {
        let has_publishes = !self.rates.throttled.is_empty();
        let has_deliveries = self.messages.deliveries_left == 0 && self.messages.ready().messages > 0;
        if !has_publishes && !has_deliveries {
            return None;
        }
        let now = self.amqp.service.clock.now();
        let of_publishes = has_publishes.then(|| self.rates.publishing.delay(now));
        let of_deliveries = has_deliveries.then(|| self.rates.delivery_delay(now));
        // The queue does not wait for a whole long period, because the limit may be removed.
        Some(now + of_publishes.into_iter().chain(of_deliveries).min()?.min(RETRY_DELAY))
    }

    async fn on_timer(&mut self) -> Result<(), Closed> {
        let now = self.amqp.service.clock.now();
        if self.expires_at().is_some_and(|at| at <= now) {
            self.delete_at.get_or_insert(now);
        }
        if self.idle_at().is_some_and(|at| at <= now) {
            return Err(Closed::Retry("the queue was unloaded because it was idle".into()));
        }
        let is_active = self.messages.consumers() > 0 || self.queue.settings.needs_attention();
        if self.queue.settings.has_length_limit() || (is_active && self.messages.ready().messages > 0) {
            self.unread().await?;
        }
        Ok(())
    }

    /// Deletes the queue's messages and its record.
    pub(super) async fn delete(&mut self) -> Result<(), Exception> {
        // The deletion of a topic also deletes the records of its queue and of the queue's bindings.
        let bindings = self.amqp.bindings_to_queue(&self.queue);
        if let Some(log) = &mut self.log {
            log.delete(&self.amqp, &self.queue).await.map_err(|error| Code::InternalError.because(error))?;
        }
        self.amqp.delete_queue_record(&self.queue).await?;
        self.amqp.delete_unused_sources(self.queue.namespace(), bindings).await
    }

    /// Deletes the queue if its own rules say so.
    pub(super) async fn delete_if_due(&mut self) -> Result<(), Closed> {
        if self.delete_at.is_none_or(|at| at > self.amqp.service.clock.now()) {
            return Ok(());
        }
        let Err(error) = self.delete().await else { return Err(Closed::Deleted) };
        tracing::warn!(topic = %self.queue.topic, error = error.reason, "could not delete an unused AMQP queue; retrying");
        self.delete_at = Some(self.amqp.service.clock.now() + RETRY_DELAY);
        Ok(())
    }
}
