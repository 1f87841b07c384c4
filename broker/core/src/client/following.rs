//! Implements a producer that follows its topic from broker to broker.
//!
//! The producer keeps each entry until its outcome is known. A task sends the pending entries over the
//! current attachment. When that attachment ends, the task attaches to the topic's next owner and resends
//! from the oldest pending entry. A topic stores a prefix of the entries that an attachment sends, so the
//! first copies of the entries are always stored in order.
//!
//! A caller that waits for each batch does that work in its own task, through a [`BatchProducer`].

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_topic::PUBLISH_COST_BYTES;
use magnetar_common::budget::{ByteBudget, Ticket};
use magnetar_common::runtime::chained;
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinHandle;

use super::attachment::{Attachment, Incarnation};
use super::producer::Events;
use super::retry::{PROGRESS_TIMEOUT, RETRY_DELAY_MIN, with_retries};
use super::window::{WINDOW_BYTES_MAX, Window};
use super::{ClientError, Messaging, ProducerEvent, ProducerOptions, Stored};

/// Timeout for the topic's owner to confirm that the producer is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The caller's handle to a producer that follows its topic. Dropping it ends the producer's task.
pub(super) struct FollowingProducer {
    shared: Arc<Shared>,
    window: ByteBudget,
    stop: oneshot::Sender<Infallible>,
    task: JoinHandle<()>,
}

/// A following producer without a task. It follows its topic only while it writes a batch.
pub(super) struct BatchProducer {
    shared: Shared,
    events: mpsc::UnboundedReceiver<ProducerEvent>,
    current: Option<Joined>,
    incarnation: Incarnation,
}

struct Shared {
    messaging: Arc<Messaging>,
    topic: TopicName,
    options: ProducerOptions,
    events: Events,
    pending: Mutex<PendingEntries>,
    /// Wakes the task when an entry is added or the window opens.
    added: Notify,
}

/// The entries that have no outcome yet. They are numbered in the order of the sends.
#[derive(Default)]
struct PendingEntries {
    /// The number of the oldest entry.
    first: u64,
    entries: VecDeque<PendingEntry>,
    /// Limits the entries that are sent over the current attachment.
    window: Window,
    /// The time of the last outcome, or of the first send after an idle period.
    progress_at: Duration,
    /// The reason why the producer has closed.
    failure: Option<ClientError>,
}

struct PendingEntry {
    tag: u64,
    bytes: Bytes,
    /// The entries of a batch have no ticket, because their caller holds all of them anyway.
    _window: Option<Ticket>,
}

/// An attachment and its events. Each event's tag is the number of a pending entry.
struct Joined {
    attachment: Attachment,
    events: mpsc::UnboundedReceiver<ProducerEvent>,
}

impl FollowingProducer {
    pub(super) async fn open(
        messaging: Arc<Messaging>,
        topic: TopicName,
        options: ProducerOptions,
        events: Events,
    ) -> Result<Self, ClientError> {
        let shared = Arc::new(Shared::new(messaging, topic, options, events));
        let mut incarnation = Incarnation::default();
        let joined = shared.join(&mut incarnation).await?;
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(chained(Arc::clone(&shared).run(joined, incarnation, stopped)));
        Ok(FollowingProducer { shared, window: ByteBudget::new(WINDOW_BYTES_MAX), stop, task })
    }

    pub(super) async fn send(&mut self, tag: u64, bytes: Bytes) {
        let ticket = self.window.acquire(bytes.len() + PUBLISH_COST_BYTES).await;
        self.shared.add(PendingEntry { tag, bytes, _window: Some(ticket) });
    }

    pub(super) async fn close(self) {
        drop(self.stop);
        // Joining fails only if the task panicked, and the panic has already been reported.
        let _ = self.task.await;
    }
}

impl BatchProducer {
    pub(super) async fn open(
        messaging: Arc<Messaging>,
        topic: TopicName,
        options: ProducerOptions,
    ) -> Result<Self, ClientError> {
        let (sender, events) = mpsc::unbounded_channel();
        let shared = Shared::new(messaging, topic, options, sender);
        let mut incarnation = Incarnation::default();
        let joined = shared.join(&mut incarnation).await?;
        Ok(BatchProducer { shared, events, current: Some(joined), incarnation })
    }

    /// Stores the entries in order, and returns each one's tag with its outcome. After a cancelled call, the producer
    /// must be dropped.
    pub(super) async fn write(
        &mut self,
        entries: Vec<(u64, Bytes)>,
    ) -> Vec<(u64, Result<Stored, ClientError>)> {
        let count = entries.len();
        for (tag, bytes) in entries {
            self.shared.add(PendingEntry { tag, bytes, _window: None });
        }
        let mut outcomes = Vec::with_capacity(count);
        if !self.has_failed() {
            let followed = tokio::select! {
                biased;
                followed = self.shared.follow(&mut self.current, &mut self.incarnation) => followed.err(),
                () = receive(&mut self.events, &mut outcomes, count) => None,
            };
            if let Some(error) = followed {
                self.shared.fail(error);
            }
        }
        receive(&mut self.events, &mut outcomes, count).await;
        outcomes
    }

    /// Returns whether the topic has rejected the producer or has stalled, so that all further entries fail.
    pub(super) fn has_failed(&self) -> bool {
        self.shared.pending.lock().failure.is_some()
    }

    pub(super) async fn close(self) {
        self.shared.close(self.current).await;
    }
}

/// Adds outcomes to a list until it has `count` of them. Cancel-safe.
async fn receive(
    events: &mut mpsc::UnboundedReceiver<ProducerEvent>,
    outcomes: &mut Vec<(u64, Result<Stored, ClientError>)>,
    count: usize,
) {
    while outcomes.len() < count {
        let event = events.recv().await.expect("the producer holds the sender");
        if let ProducerEvent::Outcome { tag, result } = event {
            outcomes.push((tag, result));
        }
    }
}

impl Shared {
    fn new(messaging: Arc<Messaging>, topic: TopicName, options: ProducerOptions, events: Events) -> Self {
        Shared { messaging, topic, options, events, pending: Mutex::default(), added: Notify::new() }
    }

    fn add(&self, entry: PendingEntry) {
        let mut pending = self.pending.lock();
        if let Some(failure) = &pending.failure {
            return self.report(ProducerEvent::Outcome { tag: entry.tag, result: Err(failure.clone()) });
        }
        if pending.entries.is_empty() {
            pending.progress_at = self.messaging.node.clock.now();
        }
        pending.entries.push_back(entry);
        drop(pending);
        self.added.notify_one();
    }

    async fn run(
        self: Arc<Self>,
        joined: Joined,
        mut incarnation: Incarnation,
        stopped: oneshot::Receiver<Infallible>,
    ) {
        let mut current = Some(joined);
        tokio::select! {
            biased;
            _ = stopped => {}
            Err(error) = self.follow(&mut current, &mut incarnation) => self.fail(error),
        }
        self.close(current).await;
    }

    async fn close(&self, current: Option<Joined>) {
        if let Some(joined) = current {
            tokio::select! {
                biased;
                () = joined.attachment.close() => {}
                () = self.messaging.node.clock.sleep(CLOSE_TIMEOUT) => {}
            }
        }
    }

    /// Sends the pending entries and each new one. It may be cancelled and called again while no entry is pending.
    async fn follow(
        &self,
        current: &mut Option<Joined>,
        incarnation: &mut Incarnation,
    ) -> Result<Infallible, ClientError> {
        loop {
            if let Some(Joined { attachment, events }) = current.as_mut() {
                tokio::select! {
                    biased;
                    () = self.collect(events) => {}
                    never = self.transmit(attachment) => match never {},
                    () = self.stalled() => {
                        let reason = "the topic has not confirmed the entry, and may still store it";
                        return Err(ClientError::Timeout(reason.into()));
                    }
                }
            }
            *current = None;
            self.pending.lock().window = Window::default();
            self.messaging.node.calls.forget_owner(&self.topic);
            self.messaging.node.clock.sleep(RETRY_DELAY_MIN).await;
            // An idle producer waits for its next entry before it reattaches, so that it does not reload an
            // unloaded topic.
            while self.is_idle() {
                self.added.notified().await;
            }
            *current = Some(Box::pin(self.join(incarnation)).await?);
        }
    }

    async fn join(&self, incarnation: &mut Incarnation) -> Result<Joined, ClientError> {
        let attempt = || {
            let this_attempt = incarnation.clone();
            // The topic may have accepted an attempt that failed on this side, so the next attempt needs a
            // higher epoch to replace it.
            incarnation.epoch += 1;
            async move {
                let (sender, events) = mpsc::unbounded_channel();
                let attachment =
                    Attachment::at_owner(&self.messaging, &self.topic, &self.options, this_attempt, sender);
                Ok(Joined { attachment: attachment.await?, events })
            }
        };
        let joined = with_retries(&self.messaging.node.clock, ClientError::is_retriable, attempt).await?;
        incarnation.name = Some(joined.attachment.name.clone());
        Ok(joined)
    }

    /// Sends all pending entries, oldest first, and then each new entry.
    async fn transmit(&self, attachment: &mut Attachment) -> Infallible {
        let mut next = self.pending.lock().first;
        loop {
            let Some(bytes) = self.begin_send(next) else {
                self.added.notified().await;
                continue;
            };
            attachment.send(next, bytes).await;
            next += 1;
        }
    }

    /// Reports outcomes until the attachment ends.
    async fn collect(&self, events: &mut mpsc::UnboundedReceiver<ProducerEvent>) {
        while let Some(ProducerEvent::Outcome { tag: number, result }) = events.recv().await {
            if matches!(result, Err(ClientError::Detached)) {
                return;
            }
            self.finish(number, result);
        }
    }

    /// Resolves when entries have waited for [`PROGRESS_TIMEOUT`] without any outcome.
    async fn stalled(&self) {
        let clock = &self.messaging.node.clock;
        loop {
            let waited = {
                let pending = self.pending.lock();
                if pending.entries.is_empty() {
                    Duration::ZERO
                } else {
                    clock.now().saturating_sub(pending.progress_at)
                }
            };
            if waited >= PROGRESS_TIMEOUT {
                return;
            }
            clock.sleep(PROGRESS_TIMEOUT - waited).await;
        }
    }

    fn is_idle(&self) -> bool {
        self.pending.lock().entries.is_empty()
    }

    /// Returns the entry with this number and counts it as sent, if it exists and the send window is open.
    fn begin_send(&self, number: u64) -> Option<Bytes> {
        let mut pending = self.pending.lock();
        let at = number.checked_sub(pending.first).expect("an entry has no outcome before it is sent");
        let bytes = pending.entries.get(at as usize).filter(|_| pending.window.is_open())?.bytes.clone();
        pending.window.on_send(bytes.len() + PUBLISH_COST_BYTES, self.messaging.node.clock.now());
        Some(bytes)
    }

    fn finish(&self, number: u64, result: Result<Stored, ClientError>) {
        let mut pending = self.pending.lock();
        assert_eq!(number, pending.first, "outcomes arrive in the order of the sends");
        let entry = pending.entries.pop_front().expect("an outcome belongs to a pending entry");
        pending.first += 1;
        let now = self.messaging.node.clock.now();
        pending.progress_at = now;
        if !pending.window.is_open() {
            self.added.notify_one();
        }
        pending.window.on_outcome(now);
        self.report(ProducerEvent::Outcome { tag: entry.tag, result });
    }

    fn fail(&self, error: ClientError) {
        let mut pending = self.pending.lock();
        for entry in pending.entries.drain(..) {
            self.report(ProducerEvent::Outcome { tag: entry.tag, result: Err(error.clone()) });
        }
        pending.failure = Some(error);
        self.report(ProducerEvent::Closed { producer: self.options.id });
    }

    fn report(&self, event: ProducerEvent) {
        // The caller may have dropped the receiver.
        let _ = self.events.send(event);
    }
}
