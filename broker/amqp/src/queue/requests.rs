//! Answers the requests to a queue.
//!
//! A client expects a request to see the messages that it has published before. A request therefore waits until the topic
//! has confirmed those, and then until the queue has read as far as the topic had come by that time.

use std::time::Duration;

use futures::FutureExt;
use magnetar_broker_topic::transactions::Claim;
use magnetar_broker_topic::{Depth, TopicError};
use magnetar_proto_base::ids::Position;

use super::stream::StreamConsumer;
use super::task::Task;
use super::{ClientId, Closed, ConsumerSpec, Counts, Event, Reply, Request};
use crate::exception::{Code, Exception};
use crate::topology::QueueKind;

/// Maximum time that a get waits for a message that the topic has and does not deliver, and that a count waits.
const GET_TIMEOUT: Duration = Duration::from_secs(5);
const COUNT_TIMEOUT: Duration = Duration::from_millis(50);
/// Interval at which a waiting request counts the backlog again. The topic skips markers without a notification.
const RECOUNT_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum time that a new consumer waits for the policies that limit consumers.
const POLICIES_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum length of the period over which the publish rate is measured.
const RATE_PERIOD: Duration = Duration::from_secs(5);

pub(super) struct OpenRequest {
    pub(super) client: ClientId,
    request: Request,
    /// The progress of the request, once the client's publishes are confirmed.
    waiting: Option<Waiting>,
    /// The counts before a purge whose messages are still being removed.
    purged: Option<Counts>,
}

#[derive(Clone, Copy)]
struct Waiting {
    until: Option<Position>,
    since: Duration,
    recount_at: Duration,
}

impl OpenRequest {
    pub(super) fn new(client: ClientId, request: Request) -> Self {
        OpenRequest { client, request, waiting: None, purged: None }
    }

    pub(super) fn deadline(&self) -> Option<Duration> {
        self.waiting.map(|waiting| waiting.recount_at)
    }

    pub(super) fn is_purging(&self) -> bool {
        self.purged.is_some()
    }
}

/// Counts a queue's publishes, and measures their rate.
pub(super) struct PublishRate {
    total: u64,
    /// The times and totals at the start of the previous and of the current period.
    starts: [(Duration, u64); 2],
}

impl PublishRate {
    pub(super) fn new(now: Duration) -> Self {
        PublishRate { total: 0, starts: [(now, 0); 2] }
    }

    pub(super) fn count(&mut self, now: impl FnOnce() -> Duration) {
        // Reading the clock for each message would cost more than the rest.
        if self.total.is_multiple_of(64) {
            self.roll(now());
        }
        self.total += 1;
    }

    fn roll(&mut self, now: Duration) {
        if now >= self.starts[1].0 + RATE_PERIOD {
            self.starts = [self.starts[1], (now, self.total)];
        }
    }

    fn per_second(&mut self, now: Duration) -> f64 {
        self.roll(now);
        let (since, before) = self.starts[0];
        (self.total - before) as f64 / now.saturating_sub(since).max(RATE_PERIOD).as_secs_f64()
    }
}

impl Task {
    /// Answers each request that need not wait any longer.
    pub(super) async fn serve_requests(&mut self) -> Result<(), Closed> {
        self.delete_if_due().await?;
        let mut requests = std::mem::take(&mut self.requests);
        for mut open in requests.drain(..) {
            match self.serve(&mut open).await? {
                Some(reply) => self.send(open.client, Event::Reply(reply)),
                None if matches!(open.request, Request::AcknowledgeIn { .. }) => {}
                None => self.requests.push(open),
            }
        }
        Ok(())
    }

    async fn serve(&mut self, open: &mut OpenRequest) -> Result<Option<Result<Reply, Exception>>, Closed> {
        let client = open.client;
        match &open.request {
            Request::Consume(spec) => {
                if let Err(refusal) = self.check_consumer_limit().await {
                    return Ok(Some(Err(refusal)));
                }
                return self.add_consumer(client, spec).await.map(Some);
            }
            Request::AcknowledgeIn { messages, claim } => {
                return Ok(self.acknowledge_in(client, messages, claim));
            }
            _ if self.clients.get(&client).is_some_and(|client| client.unconfirmed > 0) => return Ok(None),
            Request::Get | Request::Purge if self.queue.settings.kind == QueueKind::Stream => {
                let reason = format!(
                    "{} is a stream, which supports neither basic.get nor a purge",
                    self.queue.describe()
                );
                return Ok(Some(Err(Code::NotImplemented.because(reason))));
            }
            _ => {}
        }
        let Some(unread) = self.catch_up(open).await? else { return Ok(None) };
        let is_throttled = self.messages.deliveries_left == 0 && self.messages.ready().messages > 0;
        if is_throttled && matches!(open.request, Request::Get) {
            return Ok(None);
        }
        let counts = self.counts(unread.entries);
        let clock = &self.amqp.service.clock;
        Ok(Some(match open.request {
            Request::Count { is_use } => {
                if is_use {
                    self.used_at = clock.now();
                }
                Ok(Reply::Counts(counts))
            }
            Request::Get => {
                self.used_at = clock.now();
                let delivery = self.messages.get(client, clock.unix_ms());
                if let Some(delivery) = &delivery {
                    self.rates.count_delivery(delivery.message.body.len(), self.used_at);
                }
                Ok(Reply::Message { delivery, left: self.messages.ready().messages + unread.entries })
            }
            Request::Purge => match open.purged {
                Some(before) => Ok(Reply::Counts(before)),
                None => {
                    self.purge(unread.last).await?;
                    (open.purged, open.waiting) = (Some(counts), None);
                    return Box::pin(self.serve(open)).await;
                }
            },
            Request::Delete { only_if_unused: true, .. } if counts.consumers > 0 => {
                Err(Code::PreconditionFailed.because(format_args!("{} in use", self.queue.describe())))
            }
            Request::Delete { only_if_empty: true, .. } if counts.ready > 0 => {
                Err(Code::PreconditionFailed.because(format_args!("{} not empty", self.queue.describe())))
            }
            Request::Delete { .. } => {
                if let Err(error) = self.delete().await {
                    return Ok(Some(Err(error)));
                }
                self.send(client, Event::Reply(Ok(Reply::Counts(counts))));
                return Err(Closed::Deleted);
            }
            Request::Consume(_) | Request::AcknowledgeIn { .. } => {
                unreachable!("these requests were served above")
            }
        }))
    }

    /// Returns the unread part of the backlog, or `None` if the request must wait for the queue to read more of it.
    async fn catch_up(&mut self, open: &mut OpenRequest) -> Result<Option<Depth>, TopicError> {
        self.advance();
        let now = self.amqp.service.clock.now();
        if self.reader().is_none() {
            return self.unread().await.map(Some);
        }
        if open.waiting.is_some_and(|waiting| now < waiting.recount_at && !self.is_over(open, waiting, false))
        {
            return Ok(None);
        }
        let unread = self.unread().await?;
        let waiting = open.waiting.unwrap_or(Waiting { until: unread.last, since: now, recount_at: now });
        if self.is_over(open, waiting, unread.entries == 0) {
            return Ok(Some(unread));
        }
        open.waiting = Some(Waiting { recount_at: now + RECOUNT_INTERVAL, ..waiting });
        Ok(None)
    }

    /// Returns whether a request need not wait any longer for the queue to read.
    fn is_over(&mut self, open: &OpenRequest, waiting: Waiting, is_all_read: bool) -> bool {
        let waited = self.amqp.service.clock.now().saturating_sub(waiting.since);
        let has_arrived =
            is_all_read || self.reader().is_none_or(|reader| reader.has_received(waiting.until));
        let has_head = self.messages.ready().messages > 0 && self.queue.settings.priority_max == 0;
        has_arrived
            || self.wanted() == 0
            || match open.request {
                Request::Purge if open.purged.is_some() => false,
                Request::Get => has_head || waited >= GET_TIMEOUT,
                _ => waited >= COUNT_TIMEOUT,
            }
    }

    /// Returns the part of the backlog that is not in memory, which for a stream is its whole log. Drops the ready
    /// messages that an operator or a policy has removed from the backlog.
    pub(super) async fn unread(&mut self) -> Result<Depth, TopicError> {
        let Some(log) = &mut self.log else { return Ok(Depth { entries: 0, last: None, first: None }) };
        let Some(reader) = &mut log.reader else {
            let bounds = *log.topic.index().await?.borrow();
            return Ok(Depth { entries: bounds.end - bounds.start, last: None, first: None });
        };
        let depth = reader.unread().await?;
        if let Some(first) = reader.removed_before() {
            self.messages.remove_before(first);
            self.advance();
        }
        Ok(depth)
    }

    pub(super) async fn current_counts(&mut self) -> Result<Counts, TopicError> {
        let unread = self.unread().await?;
        Ok(self.counts(unread.entries))
    }

    fn counts(&mut self, unread: u64) -> Counts {
        Counts {
            ready: self.messages.ready().messages + unread,
            unacknowledged: self.messages.unacknowledged(),
            consumers: self.consumers(),
            published: self.rate.total,
            published_per_second: self.rate.per_second(self.amqp.service.clock.now()),
        }
    }

    async fn purge(&mut self, last: Option<Position>) -> Result<(), TopicError> {
        self.messages.purge();
        self.advance();
        match self.reader() {
            Some(reader) => reader.purge(last).await,
            None => Ok(()),
        }
    }

    /// Fails if the queue has as many consumers as the policies allow for a topic or for a subscription.
    async fn check_consumer_limit(&mut self) -> Result<(), Exception> {
        // A queue goes on serving consumers while the metadata store is unavailable.
        let reading = Box::pin(self.amqp.service.policies.of(&self.queue.topic));
        let Some(Ok(policies)) = self.amqp.within(POLICIES_TIMEOUT, reading).await else { return Ok(()) };
        let limits = [policies.consumers_max, policies.consumers_per_subscription_max];
        match limits.into_iter().flatten().min() {
            Some(max) if self.consumers() >= u64::from(max) => Err(Code::AccessRefused.because(format_args!(
                "{} has the {max} consumers that its policies allow; raise maxConsumersPerTopic or maxConsumersPerSubscription",
                self.queue.describe()
            ))),
            _ => Ok(()),
        }
    }

    pub(super) async fn add_consumer(
        &mut self,
        id: ClientId,
        spec: &ConsumerSpec,
    ) -> Result<Result<Reply, Exception>, Closed> {
        if self.messages.ready().messages > 0 {
            self.unread().await?;
        }
        let mut first_offset = None;
        match (spec.offset, self.log.as_ref().map(|log| log.topic.clone()), self.clients.get_mut(&id)) {
            (Some(offset), Some(topic), Some(client)) => {
                let started = StreamConsumer::start(
                    &self.amqp,
                    &self.queue,
                    &topic,
                    client.sink.clone(),
                    spec.id,
                    offset,
                );
                let (stream, offset) = started.await?;
                client.streams.insert(spec.id, stream);
                first_offset = Some(offset);
            }
            (Some(_), ..) => {
                return Ok(Err(Code::PreconditionFailed.because("x-stream-offset needs a durable queue")));
            }
            (None, ..) if self.messages.add_consumer(id, spec) => {}
            (None, ..) => {
                return Ok(Err(
                    Code::AccessRefused.because(format_args!("{} in exclusive use", self.queue.describe()))
                ));
            }
        }
        self.delete_at = None;
        Ok(Ok(Reply::Consuming { offset: first_offset }))
    }

    /// Returns the reply, unless it follows when the acknowledgement is durable.
    fn acknowledge_in(
        &mut self,
        client: ClientId,
        messages: &[u64],
        claim: &Claim,
    ) -> Option<Result<Reply, Exception>> {
        let sink = self.clients.get(&client)?.sink.clone();
        let reader = self.log.as_mut().and_then(|log| log.reader.as_mut());
        let Some((items, reader)) =
            reader.and_then(|reader| Some((self.messages.hand_over(client, messages)?, reader)))
        else {
            return Some(Err(Code::PreconditionFailed
                .because("the queue has taken the messages back, because it has moved")));
        };
        let written =
            reader.acknowledge_in(items.iter().filter_map(|item| item.place).collect(), claim.clone());
        let reply = written.map(move |result| {
            let is_done = result.is_ok();
            sink.send(Event::Reply(
                result.map(|()| Reply::Done).map_err(|error| Code::PreconditionFailed.because(error)),
            ));
            is_done
        });
        self.acknowledging.push(reply.boxed());
        None
    }
}
