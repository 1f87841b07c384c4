//! Carries messages from a [`Handle`](super::Handle) to the topic's task, with backpressure.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker, ready};

use magnetar_broker_log::managed_ledger::MarkDelete;
use magnetar_common::collections::release_spare;
use magnetar_common::metadata::Op;
use magnetar_proto_base::ids::Position;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::task::coop;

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
    /// The place is the start of a new subscription that has asked for a rollback.
    Subscribe(Box<Subscribe>, Option<MarkDelete>, AdmissionReply<()>),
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
pub(crate) type Request = Box<dyn FnOnce(&mut Topic) + Send>;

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
    let shared = Arc::new(Shared::default());
    (Sender(Arc::new(Senders(Arc::clone(&shared)))), Mailbox { shared, turn: None })
}

#[derive(Clone)]
pub(crate) struct Sender(Arc<Senders>);

/// A guard that all senders share, and that notifies the topic's task when the last one is gone.
struct Senders(Arc<Shared>);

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
        if self.0.others.is_held.swap(held, Ordering::AcqRel) && !held {
            self.0.others.opened.notify_waiters();
        }
    }
}

/// The receiving end of the mailbox, owned by the topic's task.
pub(crate) struct Mailbox {
    shared: Arc<Shared>,
    turn: Option<Turn>,
}

/// The next batch of the other lane, while it waits for the consumer messages that were queued before it.
struct Turn {
    others: usize,
    consumers_first: usize,
}

#[derive(Default)]
struct Shared {
    /// A channel would allocate room for 32 messages in each lane of every loaded topic.
    queues: Mutex<Queues>,
    consumers: LaneState,
    others: LaneState,
    is_closed: AtomicBool,
    is_limited: AtomicBool,
    ended: Notify,
}

#[derive(Default)]
struct Queues {
    consumers: VecDeque<Message>,
    others: VecDeque<Message>,
    receiver: Option<Waker>,
    has_lost_senders: bool,
    has_lost_receiver: bool,
}

/// The backpressure state of one lane.
#[derive(Default)]
struct LaneState {
    /// Whether the lane has [`QUEUED_MAX`] messages. It changes only while the queues are locked.
    is_full: AtomicBool,
    /// Whether the [`Gate`] has paused this lane.
    is_held: AtomicBool,
    opened: Notify,
}

impl Sender {
    fn shared(&self) -> &Shared {
        &self.0.0
    }

    /// Queues a message. If the topic has closed, the message is dropped; the topic has already notified its
    /// producers and consumers.
    pub(crate) fn send(&self, message: Message) {
        let shared = self.shared();
        let mut queues = shared.queues.lock();
        if queues.has_lost_receiver {
            // Dropping a message may send another one.
            drop(queues);
            return;
        }
        let (queue, lane) = if message.is_from_consumer() {
            (&mut queues.consumers, &shared.consumers)
        } else {
            (&mut queues.others, &shared.others)
        };
        // Most topics never have more than one queued message.
        if queue.capacity() == 0 {
            queue.reserve_exact(1);
        }
        queue.push_back(message);
        if queue.len() == QUEUED_MAX {
            lane.is_full.store(true, Ordering::Release);
        }
        let receiver = queues.receiver.take();
        drop(queues);
        if let Some(receiver) = receiver {
            receiver.wake();
        }
    }

    /// Waits until a lane has capacity: the consumer lane if `for_consumer` is true, and otherwise the other
    /// lane. Cancel-safe.
    pub(crate) async fn ready(&self, for_consumer: bool) {
        let lane = if for_consumer { &self.shared().consumers } else { &self.shared().others };
        let must_wait = || lane.is_paused() && !self.is_closed();
        while must_wait() {
            let opened = lane.opened.notified();
            if must_wait() {
                opened.await;
            }
        }
    }

    /// Returns whether the topic's task has ended or is about to end.
    pub(crate) fn is_closed(&self) -> bool {
        self.shared().is_closed.load(Ordering::Acquire)
    }

    /// Resolves when the topic's task has ended.
    pub(crate) async fn closed(&self) {
        let ended = self.shared().ended.notified();
        if !self.shared().queues.lock().has_lost_receiver {
            ended.await;
        }
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.shared().is_limited.load(Ordering::Relaxed)
    }

    pub(crate) fn is_same(&self, other: &Sender) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Drop for Senders {
    fn drop(&mut self) {
        let mut queues = self.0.queues.lock();
        queues.has_lost_senders = true;
        let receiver = queues.receiver.take();
        drop(queues);
        if let Some(receiver) = receiver {
            receiver.wake();
        }
    }
}

impl Mailbox {
    /// Frees the capacity that a burst has left.
    pub(crate) fn shrink(&mut self) {
        let mut queues = self.shared.queues.lock();
        queues.consumers.shrink_to_fit();
        queues.others.shrink_to_fit();
    }

    /// Waits for messages and appends a batch to `into`, consumer messages first. Returns `None` if all
    /// handles were dropped. Cancel-safe.
    ///
    /// Each sender's messages keep their order, except that consumer messages may overtake the others.
    pub(crate) async fn take(&mut self, into: &mut Vec<Message>) -> Option<BatchInfo> {
        poll_fn(|context| self.poll_take(context, into)).await
    }

    fn poll_take(&mut self, context: &mut Context<'_>, into: &mut Vec<Message>) -> Poll<Option<BatchInfo>> {
        let budget = ready!(coop::poll_proceed(context));
        let mut queues = self.shared.queues.lock();
        if queues.consumers.is_empty() && queues.others.is_empty() {
            if queues.has_lost_senders {
                return Poll::Ready(None);
            }
            if queues.receiver.as_ref().is_none_or(|known| !known.will_wake(context.waker())) {
                queues.receiver = Some(context.waker().clone());
            }
            return Poll::Pending;
        }
        budget.made_progress();
        let mut turn = self.turn.take().filter(|turn| turn.others > 0).unwrap_or(Turn {
            others: queues.others.len().min(BATCH_MESSAGES_MAX),
            consumers_first: queues.consumers.len(),
        });
        let consumers = queues.consumers.len().min(BATCH_MESSAGES_MAX);
        turn.consumers_first = turn.consumers_first.saturating_sub(consumers);
        let others = if turn.consumers_first == 0 { turn.others } else { 0 };
        self.turn = Some(turn).filter(|turn| turn.consumers_first > 0);
        into.extend(queues.consumers.drain(..consumers));
        into.extend(queues.others.drain(..others));
        release_spare(&mut queues.consumers);
        release_spare(&mut queues.others);
        let lanes =
            [(&self.shared.consumers, queues.consumers.len()), (&self.shared.others, queues.others.len())];
        let opened = lanes.map(|(lane, queued)| lane.on_taken(queued).then_some(lane));
        drop(queues);
        for lane in opened.into_iter().flatten() {
            lane.opened.notify_waiters();
        }
        Poll::Ready(Some(BatchInfo { is_flooded: consumers.max(others) == BATCH_MESSAGES_MAX }))
    }

    pub(crate) fn gate(&self) -> Gate {
        Gate(Arc::clone(&self.shared))
    }

    /// Makes callers see the topic as closed. Messages that are already queued stay in the mailbox.
    pub(crate) fn close(&self) {
        self.shared.is_closed.store(true, Ordering::Release);
    }
}

impl Drop for Mailbox {
    fn drop(&mut self) {
        self.close();
        let mut queues = self.shared.queues.lock();
        let left = std::mem::replace(&mut *queues, Queues { has_lost_receiver: true, ..Queues::default() });
        drop(queues);
        for waiters in [&self.shared.consumers.opened, &self.shared.others.opened, &self.shared.ended] {
            waiters.notify_waiters();
        }
        drop(left);
    }
}

/// The result of taking a batch from the mailbox.
pub(crate) struct BatchInfo {
    /// Whether the batch was full, so that more messages are probably queued.
    pub(crate) is_flooded: bool,
}

impl LaneState {
    fn is_paused(&self) -> bool {
        self.is_full.load(Ordering::Acquire) || self.is_held.load(Ordering::Acquire)
    }

    /// Records that `queued` messages are left, and returns whether that has ended the state of being full.
    fn on_taken(&self, queued: usize) -> bool {
        let has_opened = queued < QUEUED_MAX && self.is_full.load(Ordering::Relaxed);
        if has_opened {
            self.is_full.store(false, Ordering::Release);
        }
        has_opened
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
        let mut taken = Vec::new();
        let mut flows = Vec::new();
        let mut others = Vec::new();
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
    async fn the_end_of_the_task_releases_every_caller() {
        let (sender, mailbox) = mailbox();
        let (reply, replied) = oneshot::channel();
        sender.send(Message::HandOver(reply));
        mailbox.gate().hold(true);
        let mut waiting = Box::pin(futures::future::join(sender.ready(false), sender.closed()));
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(mailbox);
        assert!(waiting.now_or_never().is_some());
        assert!(replied.await.is_err() && sender.is_closed());
        let (reply, replied) = oneshot::channel();
        sender.send(Message::HandOver(reply));
        assert!(replied.await.is_err());
    }

    #[tokio::test]
    async fn a_full_lane_does_not_block_the_other_lane() {
        let (sender, mut mailbox) = mailbox();
        for n in 0..QUEUED_MAX as u64 {
            sender.send(closed(n));
        }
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
