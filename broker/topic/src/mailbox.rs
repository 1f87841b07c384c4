//! Carries messages from a [`Handle`](super::Handle) to the topic's task, with backpressure.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures::future::BoxFuture;
use magnetar_common::metadata::Op;
use magnetar_proto_base::ids::Position;
use tokio::sync::{Notify, mpsc, oneshot};

use super::actor::Topic;
use super::client::ConnectionId;
use super::departed::Departed;
use super::error::TopicError;
use super::request::{
    Acks, AddProducer, CloseReason, ConsumerKey, Origin, ProducerKey, ProducerReady, Publish, Subscribe,
    Welcome,
};
use super::subscription::{AckWaiter, QueueCommand};
use crate::policies::TopicPolicies;

pub(crate) type Reply<T> = oneshot::Sender<Result<T, TopicError>>;

/// The reply to a request that adds a producer or consumer. On success the client is notified first, before
/// the caller resumes.
pub(crate) struct AdmissionReply<T> {
    pub(crate) welcome: Welcome<T>,
    pub(crate) reply: Reply<T>,
}

impl<T> AdmissionReply<T> {
    pub(crate) fn answer(self, outcome: Result<T, TopicError>) {
        if let Ok(ready) = &outcome {
            self.welcome.notify(ready);
        }
        // The send fails if the caller has stopped waiting, which is harmless.
        drop(self.reply.send(outcome));
    }
}

pub(crate) enum Message {
    Publish(Publish),
    Flow(ConsumerKey, u32),
    Ack(ConsumerKey, Acks, Option<Box<AckWaiter>>),
    Redeliver(ConsumerKey, Vec<Position>, Option<u64>),
    Queue(ConsumerKey, u64, Vec<QueueCommand>),
    ConnectionClosed(ConnectionId),
    Writable(ConnectionId),
    AddProducer(Box<AddProducer>, Origin, AdmissionReply<ProducerReady>),
    CloseProducer(ProducerKey, Reply<()>),
    Subscribe(Box<Subscribe>, AdmissionReply<()>),
    CloseConsumer(ConsumerKey, Reply<()>),
    Request(Request),
    Policies(Box<TopicPolicies>),
    /// Ends the task. A deletion first writes the given mark; see `Handle::close_marking`.
    Close(CloseReason, Option<Box<Op>>, Reply<()>),
    /// Ends the task like `Close`, but returns the clients so that the caller can redirect them.
    HandOver(Reply<Departed>),
}

/// A request without a message variant of its own. The closure runs in the topic's task and sends its own
/// reply.
pub(crate) type Request = Box<dyn for<'a> FnOnce(&'a mut Topic) -> BoxFuture<'a, ()> + Send>;

/// Maximum number of messages queued in a lane before connections pause. The actor handles this many within
/// milliseconds. The publish budget bounds the payloads, so the queue itself takes only a few megabytes.
const QUEUED_MAX: usize = 10_000;

/// Maximum number of messages taken from a lane before receipts, dispatch and timers run again. Handling them
/// takes a few hundred microseconds.
const BATCH_MESSAGES_MAX: usize = 256;

/// Creates a mailbox with two lanes. Consumer commands without a reply (flow, acknowledge, redeliver)
/// overtake all other messages and are never overtaken. Otherwise a flood of publishes would delay a
/// consumer's permits so much that it could not keep up.
pub(crate) fn mailbox() -> (Sender, Mailbox) {
    let (consumers, from_consumers) = mpsc::unbounded_channel();
    let (others, from_others) = mpsc::unbounded_channel();
    let shared = Arc::new(Shared::default());
    let mailbox = Mailbox {
        consumers: from_consumers,
        others: from_others,
        batch: Vec::new(),
        consumer_messages_first: 0,
        shared: shared.clone(),
    };
    (Sender { consumers, others, shared }, mailbox)
}

#[derive(Clone)]
pub(crate) struct Sender {
    consumers: mpsc::UnboundedSender<Message>,
    others: mpsc::UnboundedSender<Message>,
    shared: Arc<Shared>,
}

/// Lets the topic pause publishing connections, so that they do not read messages that the topic could only
/// buffer.
pub(crate) struct Gate(Arc<Shared>);

impl Gate {
    /// Records whether a publish rate limit applies.
    pub(crate) fn set_limited(&self, is_limited: bool) {
        self.0.is_limited.store(is_limited, Ordering::Relaxed);
    }

    /// Pauses publishing connections if `held` is true, and resumes them otherwise.
    pub(crate) fn hold(&self, held: bool) {
        if self.0.others.held.swap(held, Ordering::AcqRel) && !held {
            self.0.others.drained.notify_waiters();
        }
    }
}

/// The receiving end of the mailbox, owned by the topic's task.
pub(crate) struct Mailbox {
    consumers: mpsc::UnboundedReceiver<Message>,
    others: mpsc::UnboundedReceiver<Message>,
    /// Messages taken from `others` and not yet passed to the actor. The buffer grows on demand, because most
    /// topics never have more than a few queued requests.
    batch: Vec<Message>,
    /// Number of consumer messages that must be handled before `batch`, because they were already queued when
    /// it was taken.
    consumer_messages_first: usize,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    consumers: LaneState,
    others: LaneState,
    closed: AtomicBool,
    is_limited: AtomicBool,
}

/// The backpressure state of one lane.
#[derive(Default)]
struct LaneState {
    /// Number of messages sent and not yet taken by the actor.
    messages: AtomicUsize,
    /// Whether the [`Gate`] has paused this lane.
    held: AtomicBool,
    drained: Notify,
}

impl Sender {
    /// Queues a message. If the topic has closed, the message is dropped; the topic has already notified its
    /// producers and consumers.
    pub(crate) fn send(&self, message: Message) {
        let (lane, queued) = if message.is_from_consumer() {
            (&self.consumers, &self.shared.consumers)
        } else {
            (&self.others, &self.shared.others)
        };
        queued.messages.fetch_add(1, Ordering::AcqRel);
        let _ = lane.send(message);
    }

    /// Waits until a lane has capacity: the consumer lane if `for_consumer` is true, and otherwise the other
    /// lane. Cancel-safe.
    pub(crate) async fn ready(&self, for_consumer: bool) {
        let queued = if for_consumer { &self.shared.consumers } else { &self.shared.others };
        while queued.is_full() && !self.is_closed() {
            let drained = queued.drained.notified();
            tokio::pin!(drained);
            drained.as_mut().enable();
            if !queued.is_full() {
                return;
            }
            tokio::select! {
                _ = drained => {}
                _ = self.others.closed() => {}
            }
        }
    }

    /// Returns whether the topic's task has ended or is about to end.
    pub(crate) fn is_closed(&self) -> bool {
        self.shared.closed.load(Ordering::Acquire) || self.others.is_closed()
    }

    /// Resolves when the topic's task has ended.
    pub(crate) async fn closed(&self) {
        self.others.closed().await;
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.shared.is_limited.load(Ordering::Relaxed)
    }

    pub(crate) fn is_same(&self, other: &Sender) -> bool {
        self.others.same_channel(&other.others)
    }
}

impl Mailbox {
    /// Frees the capacity that a burst has left.
    pub(crate) fn shrink(&mut self) {
        self.batch.shrink_to_fit();
    }

    /// Waits for messages and appends a batch to `into`, consumer messages first. Returns `None` if all
    /// handles were dropped. Cancel-safe.
    ///
    /// Each sender's messages keep their order, except that consumer messages may overtake the others.
    pub(crate) async fn take(&mut self, into: &mut Vec<Message>) -> Option<BatchInfo> {
        if self.batch.is_empty() {
            tokio::select! {
                biased;
                others = self.others.recv_many(&mut self.batch, BATCH_MESSAGES_MAX) => {
                    if others == 0 {
                        return None;
                    }
                    self.consumer_messages_first = self.consumers.len();
                }
                // Both lanes close together, and the branch above detects that first.
                consumers = self.consumers.recv_many(into, BATCH_MESSAGES_MAX) => {
                    self.shared.consumers.took(consumers);
                    return Some(BatchInfo { is_flooded: consumers == BATCH_MESSAGES_MAX });
                }
            }
        }
        let before = into.len();
        into.extend((0..BATCH_MESSAGES_MAX).map_while(|_| self.consumers.try_recv().ok()));
        let consumers = into.len() - before;
        self.shared.consumers.took(consumers);
        self.consumer_messages_first = self.consumer_messages_first.saturating_sub(consumers);
        if self.consumer_messages_first > 0 && consumers == BATCH_MESSAGES_MAX {
            return Some(BatchInfo { is_flooded: true });
        }
        let others = self.batch.len();
        self.shared.others.took(others);
        into.append(&mut self.batch);
        Some(BatchInfo { is_flooded: consumers.max(others) == BATCH_MESSAGES_MAX })
    }

    pub(crate) fn gate(&self) -> Gate {
        Gate(Arc::clone(&self.shared))
    }

    /// Makes callers see the topic as closed. Messages that are already queued stay in the mailbox.
    pub(crate) fn close(&self) {
        self.shared.closed.store(true, Ordering::Release);
    }
}

/// The result of taking a batch from the mailbox.
pub(crate) struct BatchInfo {
    /// Whether the batch was full, so that more messages are probably queued.
    pub(crate) is_flooded: bool,
}

impl LaneState {
    fn is_full(&self) -> bool {
        self.messages.load(Ordering::Acquire) >= QUEUED_MAX || self.held.load(Ordering::Acquire)
    }

    /// Records that the actor took `n` messages, and wakes paused senders if the lane has capacity again.
    fn took(&self, n: usize) {
        let before = self.messages.fetch_sub(n, Ordering::AcqRel);
        if before >= QUEUED_MAX && before - n < QUEUED_MAX {
            self.drained.notify_waiters();
        }
    }
}

impl Message {
    fn is_from_consumer(&self) -> bool {
        matches!(
            self,
            Message::Flow(..)
                | Message::Ack(..)
                | Message::Redeliver(..)
                | Message::Queue(..)
                | Message::Writable(_)
        )
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn flow(n: u32) -> Message {
        let key = ConsumerKey { connection: ConnectionId(1), consumer_id: 0 };
        Message::Flow(key, n)
    }

    fn closed(n: u64) -> Message {
        Message::ConnectionClosed(ConnectionId(n))
    }

    async fn take(mailbox: &mut Mailbox) -> (Vec<u32>, Vec<u64>) {
        let (mut taken, mut flows, mut others) = (Vec::new(), Vec::new(), Vec::new());
        assert!(mailbox.take(&mut taken).await.is_some());
        for message in taken {
            match message {
                Message::Flow(_, n) if others.is_empty() => flows.push(n),
                Message::ConnectionClosed(ConnectionId(n)) => others.push(n),
                _ => panic!("unexpected message, or messages out of order"),
            }
        }
        (flows, others)
    }

    #[tokio::test]
    async fn consumer_messages_overtake_others_and_keep_their_order() {
        let (sender, mut mailbox) = mailbox();
        for n in 0..1_000 {
            sender.send(closed(n));
            sender.send(flow(n as u32));
        }
        assert_eq!(take(&mut mailbox).await, ((0..256).collect(), vec![]));
        assert_eq!(take(&mut mailbox).await, ((256..512).collect(), vec![]));
        // A consumer message that arrives later does not delay the batch that was already taken.
        sender.send(flow(1_000));
        assert_eq!(take(&mut mailbox).await, ((512..768).collect(), vec![]));
        assert_eq!(take(&mut mailbox).await, ((768..1_001).collect(), (0..256).collect()));
        sender.send(flow(7));
        assert_eq!(take(&mut mailbox).await, (vec![7], (256..512).collect()));
        assert_eq!(take(&mut mailbox).await, (vec![], (512..768).collect()));
        assert_eq!(take(&mut mailbox).await, (vec![], (768..1_000).collect()));
        sender.send(flow(8));
        assert_eq!(take(&mut mailbox).await, (vec![8], vec![]));
        drop(sender);
        assert!(mailbox.take(&mut Vec::new()).await.is_none());
    }

    #[tokio::test]
    async fn publishers_wait_while_the_gate_is_held() {
        let (sender, mailbox) = mailbox();
        let gate = mailbox.gate();
        gate.hold(true);
        sender.ready(true).await;
        let ready = sender.ready(false);
        tokio::pin!(ready);
        assert!(ready.as_mut().now_or_never().is_none());
        gate.hold(false);
        ready.await;
    }

    #[tokio::test]
    async fn a_full_lane_does_not_block_the_other_lane() {
        let (sender, mut mailbox) = mailbox();
        (0..QUEUED_MAX as u64).for_each(|n| sender.send(closed(n)));
        sender.ready(true).await;
        let ready = sender.ready(false);
        tokio::pin!(ready);
        tokio::select! {
            biased;
            () = &mut ready => panic!("the full lane must not be ready"),
            () = std::future::ready(()) => {}
        }
        mailbox.take(&mut Vec::new()).await.unwrap();
        ready.await;
    }
}
