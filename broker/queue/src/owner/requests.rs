//! Answers the requests to a queue.
//!
//! A client expects a request to see the messages that it has published before, so the request waits until the topic has
//! confirmed those. Most requests then wait for the engine, without holding up the queue's other clients.

use std::collections::VecDeque;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_topic::transactions::{Claim, TransactionError};
use magnetar_broker_topic::{Acks, PullTerms, Pulled, QueueCommand, QueueStatus};
use tokio::sync::oneshot;

use super::paging::PageWrite;
use super::resends::Fingerprint;
use super::stream::StreamConsumer;
use super::task::Task;
use super::{ClientId, Closed, ConsumerSpec, Counts, Event, Outcome, Reply, Request, browsing};
use crate::definition::Overflow;
use crate::error::{ErrorCode, QueueError};

/// Time after which a count no longer waits for the engine to expire, drop and deliver what it must.
const COUNT_TIMEOUT: Duration = Duration::from_millis(50);
/// Maximum time that a new consumer of a stream waits for the policies that limit consumers.
const POLICIES_TIMEOUT: Duration = Duration::from_secs(1);

/// An answer of the engine, or the end of other work. One that is `None` instead means that the engine has ended.
pub(super) enum Answer {
    Status(Purpose, QueueStatus),
    /// The attempt to dead-letter the refused message with this number has ended.
    Refused(ClientId, u64),
    Pulled(ClientId, Pulled),
    /// A write of pages has ended.
    Paged(Box<PageWrite>),
    Acknowledged(ClientId, Vec<u64>, Result<(), TransactionError>),
    OfSchedules(ClientId, Result<(), QueueError>),
    /// The fingerprints of the log's newest messages, unless they could not be read.
    Fingerprints(Option<VecDeque<Fingerprint>>),
    /// The time for comparing messages may be over.
    ComparingTime,
}

/// The reason why the queue has asked for its status.
pub(super) enum Purpose {
    Request(ClientId, Request),
    Report(oneshot::Sender<Counts>),
    Admission,
    /// The consumer with this id in its key has been paused.
    Pause(u64),
    /// The queue may have expired, or may be idle.
    Review,
}

impl Purpose {
    /// Returns whether somebody receives the number of ready messages. The other purposes must not wait for a read.
    fn reports_length(&self) -> bool {
        matches!(
            self,
            Purpose::Report(_)
                | Purpose::Request(_, Request::Count { .. } | Request::Delete { only_if_empty: false, .. })
        )
    }
}

impl Task {
    /// Begins each request whose client has no unconfirmed message. It does not wait for the messages that a quota holds,
    /// because the request may be what frees the space.
    pub(super) async fn begin_requests(&mut self) -> Result<(), Closed> {
        for (id, request) in std::mem::take(&mut self.requests) {
            let Some(client) = self.clients.get_mut(&id) else { continue };
            match (request, &mut self.engine) {
                (Request::Consume(spec), _) => match self.add_consumer(id, &spec).await? {
                    // The reply waits until the engine is ready to deliver, which matters if messages have no time to live.
                    Ok(None) => self.ask_status(Purpose::Request(id, Request::Consume(spec))),
                    started => self.reply(id, started.map(|offset| Reply::Consuming { offset })),
                },
                (Request::AcknowledgeIn { messages, claim }, _) => self.acknowledge_in(id, messages, *claim),
                (request, _) if client.unconfirmed > 0 && !self.log.writer.is_held() => {
                    self.requests.push((id, request))
                }
                (Request::Schedules(order), _) => {
                    let done = self.layer.order_schedules(&self.queue.topic, *order);
                    self.answers
                        .push(done.map(move |done| Some(Answer::OfSchedules(id, done.ok()?))).boxed());
                }
                (Request::Get | Request::Purge, None) => {
                    let reason = format!(
                        "{} is a stream, from which no message can be taken or purged",
                        self.queue.describe()
                    );
                    self.reply(id, Err(ErrorCode::Unsupported.because(reason)));
                }
                (Request::Get, Some(engine)) => {
                    self.used_at = self.layer.service.clock.now();
                    engine.join(id, &mut client.holder);
                    let (reply, pulled) = oneshot::channel();
                    engine.commands.push(QueueCommand::Pull { terms: PullTerms::one_for(id), reply });
                    self.answers
                        .push(pulled.map(move |pulled| Some(Answer::Pulled(id, pulled.ok()?))).boxed());
                }
                (Request::Purge, Some(engine)) => {
                    let (reply, status) = oneshot::channel();
                    engine.commands.push(QueueCommand::Purge { reply });
                    let purpose = Purpose::Request(id, Request::Purge);
                    self.answers
                        .push(status.map(|status| Some(Answer::Status(purpose, status.ok()?))).boxed());
                }
                (request, _) => {
                    if matches!(request, Request::Count { is_use: true }) {
                        self.used_at = self.layer.service.clock.now();
                    }
                    self.ask_status(Purpose::Request(id, request));
                }
            }
        }
        Ok(())
    }

    pub(super) fn ask_status(&mut self, purpose: Purpose) {
        // A review must not delete a queue whose expired messages the engine has not read yet.
        let status = self.status(matches!(purpose, Purpose::Admission | Purpose::Review));
        let status = if purpose.reports_length() { self.with_batches_counted(status) } else { status };
        self.answers.push(status.map(|status| Some(Answer::Status(purpose, status?))).boxed());
    }

    /// Replaces a status that has ready messages with one in which the messages of all batches are counted.
    fn with_batches_counted(
        &self,
        status: BoxFuture<'static, Option<QueueStatus>>,
    ) -> BoxFuture<'static, Option<QueueStatus>> {
        let Some(engine) = &self.engine else { return status };
        let key = engine.key;
        let topic = self.log.topic.clone();
        Box::pin(async move {
            let status = status.await?;
            if status.ready.messages == 0 {
                return Some(status);
            }
            let (reply, counted) = oneshot::channel();
            topic.command_queue(key, 0, vec![QueueCommand::Count { reply }]);
            counted.await.ok()
        })
    }

    /// Returns the status after all commands so far. A stream counts its whole log as ready.
    pub(super) fn status(&mut self, must_be_exact: bool) -> BoxFuture<'static, Option<QueueStatus>> {
        let topic = self.log.topic.clone();
        let Some(engine) = &mut self.engine else {
            if !self.queue.is_declared() {
                return std::future::ready(Some(QueueStatus::default())).boxed();
            }
            return Box::pin(async move {
                let bounds = *topic.index().await.ok()?.borrow();
                let mut status = QueueStatus::default();
                status.ready.messages = bounds.end - bounds.start;
                Some(status)
            });
        };
        let (reply, settled) = oneshot::channel();
        engine.commands.push(QueueCommand::Status { waits: true, reply });
        if must_be_exact {
            return settled.map(Result::ok).boxed();
        }
        let key = engine.key;
        let layer = self.layer.clone();
        Box::pin(async move {
            if let Some(status) = layer.within(COUNT_TIMEOUT, settled).await {
                return status.ok();
            }
            let (reply, status) = oneshot::channel();
            topic.command_queue(key, 0, vec![QueueCommand::Status { waits: false, reply }]);
            status.await.ok()
        })
    }

    pub(super) async fn on_answer(&mut self, answer: Option<Answer>) -> Result<(), Closed> {
        match answer
            .ok_or_else(|| Closed::Retry("its topic has closed, or could not store a change".into()))?
        {
            Answer::Status(Purpose::Request(client, request), status) => {
                self.finish_request(client, request, status).await?
            }
            Answer::Status(Purpose::Report(reply), status) => _ = reply.send(self.counts(status)),
            Answer::Status(Purpose::Admission, status) => {
                self.is_admitting = false;
                self.admit(status);
            }
            Answer::Status(Purpose::Pause(key), _) => {
                if let Some(engine) = &mut self.engine {
                    engine.confirm_pause(key);
                }
                self.take_events().await?;
            }
            Answer::Status(Purpose::Review, status) => self.review(status)?,
            Answer::OfSchedules(client, done) => self.reply(client, done.map(|()| Reply::Done)),
            Answer::Fingerprints(newest) => self.on_fingerprints(newest),
            Answer::ComparingTime => self.end_comparing_if_due(),
            Answer::Paged(write) => self.on_paged(*write),
            Answer::Refused(client, number) => self.report(client, number, Outcome::Dropped),
            Answer::Pulled(client, Pulled { messages, left }) => {
                let Some(pulled) = messages.first() else {
                    self.reply(client, Ok(Reply::Message { delivery: None, left }));
                    return Ok(());
                };
                match self.translate(client, &pulled.delivery).await? {
                    None => self.requests.push((client, Request::Get)),
                    delivery => self.reply(client, Ok(Reply::Message { delivery, left })),
                }
            }
            Answer::Acknowledged(id, messages, result) => {
                if let Some(client) = self.clients.get_mut(&id).filter(|_| result.is_ok()) {
                    for message in messages {
                        client.holder.held.remove(&message);
                    }
                }
                self.reply(
                    id,
                    result.map(|()| Reply::Done).map_err(|error| ErrorCode::Refused.because(error)),
                );
            }
        }
        Ok(())
    }

    async fn finish_request(
        &mut self,
        client: ClientId,
        request: Request,
        status: QueueStatus,
    ) -> Result<(), Closed> {
        let mut counts = self.counts(status);
        let is_deletion = matches!(request, Request::Delete { .. });
        // These requests discard the delayed messages too.
        if is_deletion || matches!(request, Request::Purge) {
            counts.ready += status.delayed;
        }
        let has_dead_letters = is_deletion && status.leaving > 0 && !self.await_dead_letters().await;
        let refuse =
            |state| Err(ErrorCode::Refused.because(format_args!("{} {state}", self.queue.describe())));
        let reply = match request {
            Request::Consume(_) => Ok(Reply::Consuming { offset: None }),
            Request::Delete { only_if_unused: true, .. } if counts.consumers > 0 => refuse("in use"),
            Request::Delete { only_if_empty: true, .. } if counts.ready > 0 => refuse("not empty"),
            Request::Delete { only_if_empty: true, .. } if has_dead_letters => {
                refuse("has dead letters that are not stored yet")
            }
            Request::Delete { only_if_empty: true, .. } => {
                return Box::pin(self.delete_if_empty(client, counts)).await;
            }
            Request::Delete { .. } => match self.delete().await {
                Ok(()) => {
                    self.reply(client, Ok(Reply::Counts(counts)));
                    return Err(Closed::Deleted);
                }
                Err(error) => Err(error),
            },
            _ => Ok(Reply::Counts(counts)),
        };
        self.reply(client, reply);
        Ok(())
    }

    pub(super) fn reply(&self, client: ClientId, reply: Result<Reply, QueueError>) {
        self.send(client, Event::Reply(reply));
    }

    fn counts(&mut self, status: QueueStatus) -> Counts {
        // The engine may still be dropping the messages above the limit.
        let settings = &self.queue.settings;
        let length_max = settings.length_max.filter(|_| settings.overflow == Overflow::DropHead);
        Counts {
            ready: status.ready.messages.min(length_max.unwrap_or(u64::MAX)),
            ready_bytes: settings.bytes_max.map(|_| status.ready.bytes),
            unacknowledged: status.unacknowledged,
            consumers: self.consumers(),
            published: self.rate.total,
            published_per_second: self.rate.per_second(self.layer.service.clock.now()),
        }
    }

    /// Fails if the queue has as many consumers as its policies allow. The topic sees neither those of a stream nor browsers.
    async fn check_stream_limit(&mut self) -> Result<(), QueueError> {
        // A queue goes on serving consumers while the metadata store is unavailable.
        let reading = Box::pin(self.layer.service.policies.of(&self.queue.topic));
        let Some(Ok(policies)) = self.layer.within(POLICIES_TIMEOUT, reading).await else { return Ok(()) };
        let limits = [policies.consumers_max, policies.consumers_per_subscription_max];
        let browsers: usize = self.clients.values().map(|client| client.browsers.len()).sum();
        match limits.into_iter().flatten().min() { Some(max) if self.consumers() + browsers as u64 >= u64::from(max) => Err(ErrorCode::Forbidden.because(format_args!(
                "{} has the {max} consumers that its policies allow; raise maxConsumersPerTopic or maxConsumersPerSubscription",
                self.queue.describe()
            ))),
            _ => Ok(()),
        }
    }

    /// Adds a consumer, and returns its first offset if it reads the log as a stream from a known place.
    pub(super) async fn add_consumer(
        &mut self,
        id: ClientId,
        spec: &ConsumerSpec,
    ) -> Result<Result<Option<u64>, QueueError>, Closed> {
        if (spec.offset.is_some() || spec.is_browser)
            && let Err(refusal) = self.check_stream_limit().await
        {
            return Ok(Err(refusal));
        }
        let client = self.clients.get_mut(&id).expect("the caller has found the client");
        let added = match (spec.offset, &mut self.engine) {
            (None, Some(engine)) if spec.is_browser => {
                match browsing::start(
                    &self.layer,
                    &self.queue,
                    engine,
                    client.sink.clone(),
                    spec,
                    client.holder.form,
                ) {
                    Ok(browser) => {
                        client.browsers.insert(spec.id, browser);
                        Ok(None)
                    }
                    Err(error) => Err(ErrorCode::Refused.because(error)),
                }
            }
            (None, Some(engine)) => {
                engine.consume(id, &mut client.holder, spec, &self.queue).await?.map(|()| None)
            }
            (Some(offset), _) if self.queue.is_stored() => {
                let sink = client.sink.clone();
                let (stream, first) =
                    StreamConsumer::start(&self.layer, &self.queue, &self.log.topic, sink, spec.id, offset)
                        .await?;
                client.streams.insert(spec.id, stream);
                Ok(first)
            }
            _ => Err(ErrorCode::Refused.because("only a durable queue can be read from an offset")),
        };
        if added.is_ok() && !spec.is_browser {
            self.delete_at = None;
        }
        Ok(added)
    }

    fn acknowledge_in(&mut self, client: ClientId, messages: Vec<u64>, claim: Claim) {
        let held = &self.clients[&client].holder.held;
        let entries: Option<Vec<_>> = messages.iter().map(|id| Some((*held.get(id)?).into())).collect();
        let (Some(entries), Some(engine)) = (entries, &mut self.engine) else {
            return self
                .reply(client, Err(ErrorCode::Refused.because("the queue has taken the messages back")));
        };
        engine.flush();
        let written = self.log.topic.ack_in(engine.key, Acks { cumulative: false, entries }, claim);
        self.answers
            .push(written.map(move |result| Some(Answer::Acknowledged(client, messages, result))).boxed());
    }
}
