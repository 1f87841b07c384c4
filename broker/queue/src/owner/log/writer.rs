//! Appends the messages of all publishers of a queue to its topic.
//!
//! The topic may detach its producer and go on serving consumers, for example under a backlog quota. The writer then
//! attaches again, and resends the entries that have no receipt.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_core::client::{ClientError, EntrySchema, Producer, ProducerEvent, ProducerOptions};

use magnetar_broker_topic::transactions::Claim;
use magnetar_broker_topic::{Handle, TopicError};
use tokio::sync::mpsc;

use crate::QueueLayer;
use crate::contract::Publish;
use crate::definition::Queue;
use crate::forms::amqp;
use crate::owner::ClientId;

/// Delay before the writer attaches again after the topic has detached it or made it wait.
const RETRY_DELAY: Duration = Duration::from_millis(200);

type Attached = (Producer, mpsc::UnboundedReceiver<ProducerEvent>);

struct Pending {
    client: ClientId,
    number: u64,
    entry: Bytes,
    claim: Option<Box<Claim>>,
}

/// The outcome of one entry.
pub(in crate::owner) struct Written {
    pub(in crate::owner) client: ClientId,
    pub(in crate::owner) number: u64,
    pub(in crate::owner) result: Result<(), ClientError>,
}

enum State {
    Idle,
    Attaching(BoxFuture<'static, Result<Attached, ClientError>>),
    Attached(Attached),
    /// The topic has refused the producer. This many pending entries get the error.
    Refused(ClientError, usize),
}

pub(super) struct Writer {
    layer: QueueLayer,
    queue: Arc<Queue>,
    topic: Handle,
    state: State,
    /// The entries without an outcome, oldest first. The publishers' windows bound them.
    pending: VecDeque<Pending>,
    /// Number of pending entries that the current producer has sent.
    sent: usize,
    pending_bytes: usize,
    is_held: bool,
    writes_dead_letters: bool,
}

impl Writer {
    pub(super) fn new(layer: &QueueLayer, queue: &Arc<Queue>, topic: Handle) -> Writer {
        Writer {
            layer: layer.clone(),
            queue: Arc::clone(queue),
            topic,
            state: State::Idle,
            pending: VecDeque::new(),
            sent: 0,
            pending_bytes: 0,
            is_held: false,
            writes_dead_letters: false,
        }
    }

    /// Returns a second writer to the same topic, for dead letters.
    pub(super) fn for_dead_letters(&self) -> Writer {
        Writer { writes_dead_letters: true, ..Writer::new(&self.layer, &self.queue, self.topic.clone()) }
    }

    pub(super) fn push(&mut self, client: ClientId, Publish { number, entry, claim, .. }: Publish) {
        self.pending_bytes += entry.len();
        self.pending.push_back(Pending { client, number, entry, claim });
    }

    pub(super) fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns whether a quota holds the pending entries until consumers have freed space.
    pub(super) fn is_held(&self) -> bool {
        self.is_held
    }

    /// Sends the pending entries, and returns the next outcome, or `None` when a quota begins to hold them. Cancel-safe.
    pub(super) async fn next(&mut self) -> Option<Written> {
        loop {
            match &mut self.state {
                State::Idle if self.pending.is_empty() => return std::future::pending().await,
                State::Idle => self.attach(Duration::ZERO),
                State::Attaching(attaching) => {
                    let outcome = attaching.await;
                    let was_held =
                        std::mem::replace(&mut self.is_held, outcome.as_ref().is_err_and(is_quota));
                    match outcome {
                        Ok(attached) => self.state = State::Attached(attached),
                        Err(error) if is_temporary(&error) => self.attach(RETRY_DELAY),
                        Err(error) => self.state = State::Refused(error, self.pending.len()),
                    }
                    if self.is_held && !was_held {
                        return None;
                    }
                }
                State::Refused(_, 0) => self.state = State::Idle,
                State::Refused(error, left) => {
                    *left -= 1;
                    let error = error.clone();
                    return Some(self.finish(Err(error)));
                }
                State::Attached((producer, events)) => {
                    let unsent =
                        self.pending.get(self.sent).map(|next| (next.entry.clone(), next.claim.clone()));
                    let send = async {
                        match unsent {
                            None => std::future::pending().await,
                            Some((entry, None)) => producer.send(0, entry).await,
                            Some((entry, Some(claim))) => producer.send_in(0, entry, *claim).await,
                        }
                    };
                    tokio::select! {
                        biased;
                        () = send => self.sent += 1,
                        event = events.recv() => if let Some(written) = self.on_event(event) { return Some(written) },
                    }
                }
            }
        }
    }

    /// Returns the next outcome of the entries that were sent, or `None` if no more can come. It sends nothing.
    pub(super) async fn drain(&mut self) -> Option<Written> {
        let State::Attached((_, events)) = &mut self.state else { return None };
        let event = if self.sent > 0 { events.recv().await } else { None };
        self.on_event(event)
    }

    fn on_event(&mut self, event: Option<ProducerEvent>) -> Option<Written> {
        match event {
            Some(ProducerEvent::Outcome { result, .. }) if !matches!(result, Err(ClientError::Detached)) => {
                self.sent -= 1;
                Some(self.finish(result.map(drop)))
            }
            _ => {
                // An entry of a transaction must not be stored twice, so the entries through the last of those fail.
                let doubtful = self
                    .pending
                    .range(..std::mem::take(&mut self.sent))
                    .rposition(|sent| sent.claim.is_some());
                match doubtful {
                    Some(last) => self.state = State::Refused(ClientError::Detached, last + 1),
                    None if self.pending.is_empty() => self.state = State::Idle,
                    None => self.attach(RETRY_DELAY),
                }
                None
            }
        }
    }

    fn finish(&mut self, result: Result<(), ClientError>) -> Written {
        let Pending { client, number, entry, .. } =
            self.pending.pop_front().expect("an outcome belongs to a pending entry");
        self.pending_bytes -= entry.len();
        Written { client, number, result }
    }

    fn attach(&mut self, delay: Duration) {
        let service = Arc::clone(&self.layer.service);
        let client_version = if self.queue.settings.follows_jms { "JMS" } else { amqp::CLIENT_VERSION };
        let queue = Arc::clone(&self.queue);
        let topic = self.topic.clone();
        let writes_dead_letters = self.writes_dead_letters;
        let attach = async move {
            if !delay.is_zero() {
                service.clock.sleep(delay).await;
            }
            // No other protocol reads a queue in memory, so it has no schema.
            let schema = if queue.is_stored() { EntrySchema::Absent } else { EntrySchema::Accepted };
            let options = ProducerOptions {
                client_version: client_version.into(),
                schema,
                writes_dead_letters,
                ..ProducerOptions::default()
            };
            let (sender, events) = mpsc::unbounded_channel();
            Ok((Producer::attach(&service.messaging, &queue.topic, topic, &options, sender).await?, events))
        };
        self.state = State::Attaching(attach.boxed());
    }
}

fn is_quota(error: &ClientError) -> bool {
    matches!(error, ClientError::Topic(TopicError::BacklogFull { hold: true, .. }))
}

fn is_temporary(error: &ClientError) -> bool {
    error.is_retriable()
        || is_quota(error)
        || matches!(error, ClientError::Topic(TopicError::Persistence(_) | TopicError::Metadata(_)))
}
