//! Runs the topic's task: an event loop that owns the topic's state and routes each event to the responsible
//! module.

use std::sync::Arc;
use std::time::Duration;

use futures::channel::mpsc;
use futures::{FutureExt, StreamExt};
use magnetar_broker_log::failure_log::FailureLog;
use magnetar_broker_log::managed_ledger::MlEvent;
use magnetar_proto_base::ids::Position;
use tokio::task::coop;

use super::base::Base;
use super::closing::CloseRequest;
use super::compaction::{self, Compacted, Compaction};
use super::error::TopicError;
use super::event::Event;
use super::gauges::GaugeWriter;
use super::index::LedgerIndexes;
use super::mailbox::{Mailbox, Message};
use super::publishing::{DEDUPLICATION_CURSOR, Publishing};
use super::request::{AddProducer, Name, Origin, ProducerReady, SeekTarget, Subscribe};
use super::subscription::{BacklogTtl, Context, CursorWriteReady, Subscriptions};
use super::timer::Timer;
use super::upkeep::{TopicParts, Upkeep};
use crate::replication::is_replicator;
use crate::transactions;

/// Rate-limited log of topics that closed because of a failure. Such a topic is reloaded on demand.
pub(super) static TOPIC_FAILURES: FailureLog = FailureLog::new("keep topics open");

/// State of a topic. Only the topic's task accesses it.
pub(crate) struct Topic {
    pub(super) base: Base,
    pub(super) publishing: Publishing,
    pub(super) subscriptions: Subscriptions,
    /// Compaction state. `None` if the topic was never compacted and no policy requires compaction.
    pub(super) compaction: Option<Box<Compaction>>,
    /// Lock that is held while the stored messages are counted to build the index. It holds the counts that a
    /// compaction waits for.
    pub(super) counting: Arc<tokio::sync::Mutex<LedgerIndexes>>,
    pub(super) upkeep: Upkeep,
    pub(super) meter: GaugeWriter,
    pub(super) loaded_ms: u64,
}

/// Runs the topic's event loop until the topic closes. Requests left in the mailbox are then dropped, and
/// their callers get `NotReady`. The topic is boxed, because the future would otherwise have room for three copies of it.
pub(super) async fn run(
    mut topic: Box<Topic>,
    mut mailbox: Mailbox,
    mut reported: mpsc::UnboundedReceiver<Event>,
) {
    let mut timer = Timer::new(topic.base.env.environment.clock.clone());
    // The gauges have their own timer. A shared timer would have to be re-armed for them after every cursor
    // write.
    let mut gauges_due = Timer::new(topic.base.env.environment.clock.clone());
    // The batch grows on demand, because most topics never have more than a few queued requests.
    let mut batch = Vec::new();
    let mut is_flooded = false;
    Box::pin(topic.clean_before_serving()).await;
    let closing = loop {
        if std::mem::take(&mut is_flooded) {
            // Yield, because the topic's connections and other topics need this thread too.
            tokio::task::yield_now().await;
        }
        timer.set(topic.deadline());
        gauges_due.set(topic.meter.deadline().into_iter().chain(topic.base.cache.deadline()).min());
        tokio::select! {
            event = topic.base.log.next() => topic.on_ledger(event),
            Some(event) = coop::cooperative(reported.next()) => topic.on_event(event).await,
            taken = mailbox.take(&mut batch) => {
                let Some(taken) = taken else { break None };
                is_flooded = taken.is_flooded;
            }
            () = timer.expired() => topic.on_timer(),
            () = gauges_due.expired() => {
                topic.write_gauges(None);
                // This timer expires a few seconds after any publish, so it also frees the memory that a
                // burst has left allocated.
                topic.base.cache.tidy(topic.base.now());
                topic.publishing.shrink();
                mailbox.shrink();
                batch.shrink_to_fit();
            }
        }
        // Messages that are already waiting share the turn of another event.
        if batch.is_empty()
            && topic.base.failed.is_none()
            && let Some(Some(taken)) = mailbox.take(&mut batch).now_or_never()
        {
            is_flooded = taken.is_flooded;
        }
        let mut close = None;
        for message in batch.drain(..) {
            match message {
                Message::Close(reason, mark, reply) => {
                    close = Box::pin(topic.may_close(reason, mark, reply)).await;
                }
                Message::HandOver(reply) => close = Some(CloseRequest::HandedOver(reply)),
                message => topic.handle(message).await,
            }
            if close.is_some() {
                // The rest of the batch is dropped. A caller that retries must not be given this topic again.
                mailbox.close();
                break;
            }
        }
        topic.settle().await;
        topic.watch_gauges();
        if close.is_some() {
            break close;
        }
        if let Some(reason) = &topic.base.failed {
            TOPIC_FAILURES.failed(topic.base.now(), &topic.base.name, reason);
            break None;
        }
    };
    mailbox.close();
    Box::pin(async move { topic.close(closing).await }).await;
}

impl Topic {
    async fn handle(&mut self, message: Message) {
        match message {
            Message::Publish(publish) => self.publishing.publish(publish, &mut self.base),
            Message::Flow(key, permits) => {
                let (subscriptions, cx) = self.parts();
                subscriptions.flow(key, permits, &cx);
            }
            Message::Ack(key, acks, waiter) => {
                let (subscriptions, cx) = self.parts();
                subscriptions.acknowledge(key, acks, waiter.map(|waiter| *waiter), &cx);
                self.base.due.release = true;
            }
            Message::Redeliver(key, ids, epoch) => {
                let (subscriptions, cx) = self.parts();
                subscriptions.redeliver(key, &ids, epoch, &cx);
            }
            Message::Queue(key, epoch, commands) => {
                let (subscriptions, cx) = self.parts();
                subscriptions.command_queue(key, epoch, commands, &cx);
                self.base.due.release = true;
            }
            Message::ConnectionClosed(connection) => {
                self.publishing.on_connection_closed(connection);
                let (subscriptions, cx) = self.parts();
                subscriptions.on_connection_closed(connection, &cx);
                self.base.due.release = true;
            }
            Message::Writable(connection) => self.subscriptions.on_writable(connection),
            // The caller may have gone by the time of the reply. The futures are boxed, because the task
            // would otherwise reserve memory for the largest of them for as long as the topic is loaded.
            Message::AddProducer(request, origin, asked) => {
                self.upkeep.note_use();
                asked.answer(Box::pin(self.add_producer(*request, origin)).await)
            }
            Message::CloseProducer(key, reply) => {
                self.publishing.close_producer(key, reply, &mut self.base);
            }
            Message::Subscribe(request, asked) => {
                self.upkeep.note_use();
                asked.answer(Box::pin(self.subscribe(*request)).await)
            }
            Message::CloseConsumer(key, reply) => {
                let (subscriptions, cx) = self.parts();
                subscriptions.remove_consumer(key, &cx);
                self.base.due.release = true;
                drop(reply.send(Ok(())));
            }
            Message::Request(request) => request(self).await,
            Message::Policies(policies) => self.set_policies(*policies),
            Message::Close(_, _, reply) => drop(reply.send(Err(TopicError::closed()))),
            Message::HandOver(reply) => drop(reply.send(Err(TopicError::closed()))),
        }
    }

    async fn on_event(&mut self, event: Event) {
        match event {
            Event::Read(done) => {
                let (subscriptions, cx) = self.parts();
                subscriptions.on_read(*done, &cx);
            }
            Event::Prepared(name) => self.subscriptions.on_prepared(&name),
            Event::HolesAllowed => self.upkeep.allow_holes(&mut self.base),
            Event::GroupsAnswer(answer) => self.base.on_groups_answer(*answer),
            Event::CursorWriteReady(CursorWriteReady(name)) => self.continue_cursor_write(&name).await,
            Event::AgeCheckDone(age_check) => {
                let (upkeep, mut parts) = self.upkeep_parts();
                upkeep.on_age_check_done(*age_check, &mut parts);
            }
            Event::ReviewDone(reviewed) => Box::pin(self.on_review_done(*reviewed)).await,
            Event::Compaction(event) => self.on_compaction(*event),
            Event::Transaction(event) => Box::pin(self.on_transaction_event(*event)).await,
            Event::DeadLetterDone(letter) => {
                let (subscriptions, cx) = self.parts();
                subscriptions.on_dead_letter_done(*letter, &cx);
                self.base.due.release = true;
            }
        }
    }

    fn on_ledger(&mut self, event: MlEvent) {
        match event {
            MlEvent::Confirmed { up_to } => self.on_confirmed(up_to),
            MlEvent::Writable | MlEvent::RolledOver { .. } | MlEvent::Trimmable => {
                self.base.note_skipped();
                self.base.due.trim = true;
            }
            // Markers are retried when their coordinators repeat the outcomes.
            MlEvent::NotWritable(_) => return self.publishing.drop_deferred(),
            MlEvent::Failed(error) => self.base.fail(&error.to_string()),
        }
        self.publishing.append_markers(&mut self.base);
        self.publishing.retry_deferred(&mut self.base);
    }

    /// Handles the confirmation that all entries up to `up_to` are durable: sends their receipts and
    /// schedules dispatch.
    fn on_confirmed(&mut self, up_to: Position) {
        self.publishing.on_confirmed(up_to, &mut self.base);
        let retained = self.base.policies.retention_limits().and_then(|limits| limits.time);
        let shortest_age = self.base.policies.shortest_age().into_iter().chain(retained).min();
        self.base.ages.note(up_to, self.base.now_ms(), shortest_age);
        self.base.due.release = true;
        self.upkeep.on_entries(&self.base);
        self.subscriptions.on_entries();
    }

    /// Handles the events that the log has ready, so that the topic's state covers every confirmed entry.
    pub(super) fn handle_pending_log_events(&mut self) {
        while let Some(event) = self.base.log.next().now_or_never() {
            self.on_ledger(event);
        }
    }

    /// Waits until all accepted messages are durable and their receipts are sent, or until the topic fails.
    pub(super) async fn store_all(&mut self) {
        while !self.publishing.is_settled() && self.base.failed.is_none() {
            let event = self.base.log.next().await;
            self.on_ledger(event);
        }
    }

    async fn continue_cursor_write(&mut self, name: &Name) {
        let now = self.base.now();
        let durability = match &**name {
            DEDUPLICATION_CURSOR => self.publishing.deduplication_mut().map(|d| d.durability_mut()),
            compaction::CURSOR => self.compaction.as_mut().map(|c| c.durability_mut()),
            transactions::CURSOR => self.base.transactions.as_mut().and_then(|t| t.durability_mut()),
            name => self.subscriptions.durability_mut(name),
        };
        let Some(durability) = durability else { return };
        if !durability.advance_write() {
            return;
        }
        match durability.on_stored(now).await {
            Ok(more) => {
                self.base.due.trim |= more;
                self.subscriptions.on_cursor_written(name);
                if more && **name == *compaction::CURSOR {
                    self.on_compaction_stored();
                }
            }
            Err(error) => self.base.fail(&error.to_string()),
        }
    }

    fn on_timer(&mut self) {
        self.end_restored_retention();
        let (upkeep, mut parts) = self.upkeep_parts();
        upkeep.on_timer(&mut parts);
        self.publishing.retry_deferred(&mut self.base);
        let (subscriptions, cx) = self.parts();
        subscriptions.on_timer(&cx);
        self.base.due.release = true;
    }

    fn deadline(&self) -> Option<Duration> {
        let subscriptions = self.subscriptions.deadline(&self.base);
        let compaction = self.compaction.as_ref().and_then(|compaction| compaction.deadline());
        let upkeep = self.upkeep.deadline(&self.base, &self.subscriptions);
        let transactions = self.base.transactions.as_ref().and_then(|transactions| transactions.deadline());
        [subscriptions, self.publishing.deadline(), compaction, upkeep, transactions]
            .into_iter()
            .flatten()
            .min()
    }

    /// Does the work that follows each batch of events: dispatches entries, starts due cursor writes and
    /// trims ledgers.
    async fn settle(&mut self) {
        if self.needs_replicators()
            && let Err(error) = Box::pin(self.tend_replicators()).await
        {
            // Without its subscription, a replicator would lose the entries that are trimmed next.
            return self
                .base
                .fail(&format!("could not change the subscriptions of the replicators: {error}"));
        }
        if self.publishing.has_producer_left() {
            Box::pin(self.publishing.admit_waiting(&mut self.base)).await;
        }
        if self.base.transactions.is_some() || self.base.is_sealing {
            self.maintain_transactions().await;
        }
        self.deliver();
        self.subscriptions.persist_due(&self.base);
        self.publishing.maintain_deduplication(&self.base);
        self.maintain_compaction().await;
        self.review_if_due();
        let (upkeep, mut parts) = self.upkeep_parts();
        upkeep.settle(&mut parts).await;
        self.publish_bounds();
    }

    /// Lets the readers by index see the current bounds.
    pub(super) fn publish_bounds(&mut self) {
        if let Some(index) = &mut self.base.index {
            let is_compacted =
                self.compaction.as_ref().is_some_and(|compaction| compaction.compacted().is_some());
            index.settle(self.base.log.ledgers(), is_compacted);
            if !is_compacted && self.is_compacting() {
                self.pin_start_index();
            }
        }
    }

    fn deliver(&mut self) {
        if self.subscriptions.is_dispatch_due() {
            let (subscriptions, cx) = self.parts();
            subscriptions.dispatch_due(&cx);
        }
    }

    async fn add_producer(
        &mut self,
        mut request: AddProducer,
        origin: Origin,
    ) -> Result<ProducerReady, TopicError> {
        if self.base.terminated {
            return Err(TopicError::Terminated);
        }
        if self.base.policies.is_mirror {
            let reason =
                "the topic mirrors a Kafka topic, and accepts no messages before `magnetar migrate finish`";
            return Err(TopicError::NotAllowed(reason.into()));
        }
        if let Some(breach) = self.upkeep.breach() {
            return Err(breach);
        }
        self.publishing.check_policies(&request, origin, &self.base)?;
        if let Some(name) = request.initial_subscription.take().filter(|name| !name.is_empty()) {
            self.subscriptions.ensure_earliest(&name, &mut self.base).await?;
        }
        self.base.recover_producers().await?;
        self.base.log.make_writable().await?;
        let is_replicator = request.name.as_deref().is_some_and(is_replicator) && self.base.log.is_stored();
        if self.publishing.begins_deduplication(is_replicator, &self.base) {
            self.finish_appends().await;
            if !self.publishing.is_settled() {
                return Err(TopicError::NotReady(
                    "deduplication cannot start until the messages in flight are stored; retry".into(),
                ));
            }
        }
        self.publishing.settle_deduplication(is_replicator, &mut self.base).await?;
        self.publishing.add_producer(request, origin, &mut self.base).await
    }

    async fn subscribe(&mut self, request: Subscribe) -> Result<(), TopicError> {
        let compacted = self.compacted();
        self.subscriptions.subscribe(request, &mut self.base, compacted.as_ref()).await
    }

    pub(super) async fn reset_cursor(
        &mut self,
        name: &str,
        target: SeekTarget,
        ttl: BacklogTtl,
    ) -> Result<(), TopicError> {
        let compacted = self.compacted();
        self.subscriptions.reset_cursor(name, target, ttl, &mut self.base, compacted.as_ref()).await
    }

    /// Returns the compacted ledger, which readers may read instead of the log.
    pub(super) fn compacted(&self) -> Option<Compacted> {
        self.compaction.as_ref().and_then(|compaction| compaction.compacted()).cloned()
    }

    /// Splits the topic into its subscriptions and the context that they borrow.
    pub(super) fn parts(&mut self) -> (&mut Subscriptions, Context<'_>) {
        (&mut self.subscriptions, self.base.context(self.compaction.as_deref()))
    }

    /// Splits the topic into its upkeep state and the parts that upkeep maintains.
    pub(super) fn upkeep_parts(&mut self) -> (&mut Upkeep, TopicParts<'_>) {
        let parts = TopicParts {
            base: &mut self.base,
            publishing: &mut self.publishing,
            subscriptions: &mut self.subscriptions,
            compaction: self.compaction.as_deref(),
        };
        (&mut self.upkeep, parts)
    }
}
