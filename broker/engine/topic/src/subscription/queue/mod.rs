//! Gives a Shared subscription the options of a queue: priorities, length limits, a time to live for each message, a
//! single active consumer, selectors, groups, delayed retries, pulls, browsing, and leases that may have a deadline and outlive
//! their consumer and a move of the topic.
//!
//! A protocol attaches the options, subscribes its consumers as usual, and sends [`QueueCommand`]s. The queue holds
//! positions and never payloads. It must never know the protocol, which supplies a message's [`Traits`] and its dead letters.

mod browsing;
mod commands;
mod compacted;
mod contract;
mod counting;
mod limits;
mod offering;
mod prefetch;
mod pulling;
mod rejections;
mod resting;
mod retrying;
mod room;
mod sorting;
mod sweeping;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use magnetar_proto_base::ids::Position;
use tokio::sync::oneshot;

use crate::subscription::mode::Mode;

pub use self::browsing::QueueBrowser;
pub use self::contract::*;
pub(super) use self::limits::{EarlierTtl, QueueTtl};
pub(super) use self::offering::MEMORY_CHECK_INTERVAL;
use self::pulling::{Pull, Watcher};
use super::saved::QueueHistory;
use super::state::Subscription;
use super::{Context, Subscriptions};
use crate::accounts::{Charge, Purpose};
use crate::actor::Topic;
use crate::client::{Attached, Client};
use crate::departed::RemovedClient;
use crate::dispatch::{Amount, ConsumerId, Ending, MessageId, Pool, Ranking};
use crate::error::TopicError;
use crate::handle::Handle;
use crate::mailbox::Message;
use crate::operation::{Operation, Requester, Subject};
use crate::request::{Acked, ConsumerKey, KeySharedPolicy, Name, StartPosition, SubscriptionType};
use crate::retention::ReaderKind;
use crate::state::TopicState;

/// Maximum time for which a queue waits for the clients of its previous owner. They retry twice a second.
const RESUME_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time for which the first delivery waits for the cursor to record that deliveries have begun.
const OPENING_TIMEOUT: Duration = Duration::from_secs(1);
/// The memory that is charged for a lease, including what the protocol keeps about it.
const LEASE_BYTES: usize = 384;

/// The state of a subscription while a protocol uses it as a queue.
pub(super) struct Queue {
    options: QueueOptions,
    /// The key under which the protocol is registered as a consumer that receives nothing.
    key: ConsumerKey,
    id: ConsumerId,
    client: Arc<dyn Client>,
    /// The number of the last batch of commands. Each delivery carries it as its epoch.
    epoch: u64,
    holders: BTreeMap<u64, Holder>,
    /// The holders and consumers whose loss only interrupts their deliveries, by the ids under which they hold messages.
    excused: BTreeSet<ConsumerId>,
    succession: Succession,
    /// The last time at which no consumer had room for the first message or was expected, in ms since 1970, or 0.
    unserved_ms: u64,
    opening: Opening,
    /// The only consumer that is served, if the queue has a single active consumer or a claimant.
    active: Option<ConsumerId>,
    /// The consumers that want the queue for themselves.
    claimants: BTreeSet<ConsumerId>,
    /// The number of messages up to which each consumer gets more permits as fast as it takes them.
    prefetches: BTreeMap<ConsumerId, u32>,
    reservation: Option<prefetch::Reservation>,
    /// The source of the consumers' turns.
    turns: u64,
    /// All ready entries, if the queue has priorities or a length limit. Other queues deliver straight from the log.
    ranking: Option<Ranking>,
    /// The groups and the entries that were set aside, if the queue needs either.
    sorting: Option<Box<sorting::Sorting>>,
    /// Whether the groups of a returned batch need different priorities, so that the backlog must be ranked again.
    has_conflicting_ranks: bool,
    /// The search for expired messages behind the first one, if the options ask for it.
    sweep: Option<Box<sweeping::Sweep>>,
    /// The end of the log when the queue was attached. Nothing is delivered before the ranking includes it.
    inherited: Option<Position>,
    stage: Stage,
    /// The messages that must leave, and whose entries have not been read for their dead letters yet.
    leaving: BTreeMap<MessageId, Exit>,
    /// The entries of those messages in the order in which they left, mixed with some that are gone.
    leaving_order: VecDeque<Position>,
    /// The entries that a queue which reads the compacted ledger has passed, from the first unacknowledged one on.
    passed: VecDeque<Position>,
    /// The sizes of the batches whose messages are handed out one by one.
    split: BTreeMap<Position, u32>,
    /// The position before which the markers of transactions are acknowledged.
    cleared_before: Option<Position>,
    /// Whether the last dispatch has seen the first message and left it in the queue.
    has_seen_head: bool,
    /// The last entry that has stayed as the first message, if it is a single message without a time to live.
    lasting_head: Option<Position>,
    /// Whether the tenant has no room for a pull of that message.
    lacks_room: bool,
    /// The time at which that message expires, at which a lease ends, or at which memory may be free again.
    wakes_at: Option<Duration>,
    /// The pulls that take more messages, and those that have enough and are answered when the dispatch ends.
    pulls: VecDeque<Pull>,
    pulled: Vec<Pull>,
    watchers: Vec<Watcher>,
    waiting: Vec<oneshot::Sender<QueueStatus>>,
    awaiting_dead_letters: Vec<oneshot::Sender<()>>,
    charge: Charge,
}

/// The wait for the clients of the last queue, which ran here or at an earlier owner.
struct Succession {
    /// The names of that queue's holders that have not resumed yet, and the time until which they may.
    awaited: BTreeSet<u64>,
    awaited_until: Duration,
    /// Whether that queue has left holders, and deliveries have not begun again.
    is_resuming: bool,
    /// The time at which they began again, in ms since 1970, or 0.
    resumed_ms: u64,
    /// The time until which a message with a time to live of 0 waits for that queue's consumers, in ms since 1970, or 0.
    consumers_expected_until_ms: u64,
}

impl Succession {
    /// Takes the clients of the last queue out of the saved state.
    fn begin(history: &mut QueueHistory, state: &TopicState) -> Succession {
        let had_consumers = std::mem::take(&mut history.had_consumers);
        let awaited = BTreeSet::from_iter(std::mem::take(&mut history.holders));
        Succession {
            is_resuming: !awaited.is_empty(),
            awaited,
            awaited_until: state.now() + RESUME_TIMEOUT,
            resumed_ms: 0,
            consumers_expected_until_ms: if had_consumers {
                state.now_ms() + RESUME_TIMEOUT.as_millis() as u64
            } else {
                0
            },
        }
    }
}

#[derive(Default)]
struct Holder {
    name: u64,
    /// The consumers by the ids in their keys.
    consumers: BTreeMap<u64, ConsumerId>,
}

/// After a crash, the next owner must know that messages may have been delivered. The cursor therefore says so before the
/// first delivery.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Opening {
    Unneeded,
    Writing { version: u64, until: Duration },
    Done,
}

/// The purpose for which dispatch is reading entries.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Leaving,
    Ranking,
    Delivering,
}

/// Returns the id under which a holder has the messages that none of its consumers has.
fn lease_holder(holder: u64) -> ConsumerId {
    ConsumerId(holder | 1 << 63)
}

fn is_lease_holder(id: ConsumerId) -> bool {
    id == lease_holder(id.0)
}

impl Queue {
    pub(super) fn has_opened(&self) -> bool {
        self.opening != Opening::Unneeded
    }

    /// Returns whether the next owner could discard a message because a consumer has not returned yet.
    fn discards_without_consumer(&self) -> bool {
        self.options.is_deleted_when_unused
            || self.options.message_ttl_ms == Some(0)
            || (self.options.drops_head && self.options.limit.is_set())
    }

    pub(super) fn holder_names(&self) -> Vec<u64> {
        let present = self.holders.values().map(|holder| holder.name).filter(|name| *name != 0);
        Vec::from_iter(BTreeSet::from_iter(present.chain(self.succession.awaited.iter().copied())))
    }

    /// Returns the way in which the deliveries to a consumer or a holder end if it is lost.
    fn ending_of(&self, id: ConsumerId) -> Ending {
        if self.excused.contains(&id) { Ending::Interrupted } else { Ending::Failed }
    }

    /// Returns each held message, with the way in which its delivery ends if its holder is lost.
    pub(super) fn endings<'a>(&'a self, pool: &'a Pool) -> impl Iterator<Item = (MessageId, Ending)> + 'a {
        let ending = move |message: MessageId| Some((message, self.ending_of(pool.pending.holder(message)?)));
        pool.pending.messages().filter_map(ending)
    }

    pub(super) fn is(&self, id: ConsumerId) -> bool {
        self.id == id
    }

    /// Returns whether a consumer is one of the protocol's own.
    pub(super) fn is_own(&self, key: ConsumerKey) -> bool {
        key.connection == self.key.connection
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(super) fn dead_letter_target(&self) -> Option<&Arc<dyn DeadLetterTarget>> {
        self.options.dead_letters.as_ref().or(self.options.poisoned_letters.as_ref())
    }

    pub(super) fn removed_client(&self) -> (ConsumerId, RemovedClient) {
        (
            self.id,
            RemovedClient {
                attached: Attached::Consumer(self.key.consumer_id),
                client: Arc::clone(&self.client),
            },
        )
    }

    pub(super) fn deadline(&self) -> Option<Duration> {
        let awaited = (!self.succession.awaited.is_empty()).then_some(self.succession.awaited_until);
        let opening = if let Opening::Writing { until, .. } = self.opening { Some(until) } else { None };
        [awaited, opening, self.wakes_at].into_iter().flatten().min()
    }

    fn wake_by(&mut self, at: Duration) {
        self.wakes_at = Some(self.wakes_at.map_or(at, |known| known.min(at)));
    }

    /// Takes an entry out of those that wait for a consumer.
    fn withdraw(&mut self, position: Position) {
        if let Some(ranking) = &mut self.ranking {
            ranking.remove(position);
        }
        if let Some(sorting) = &mut self.sorting {
            sorting.waiting.aside.remove(position);
        }
    }

    /// Forgets an entry that was acknowledged.
    pub(super) fn forget(&mut self, position: Position) {
        self.withdraw(position);
        self.split.remove(&position);
        while let Some((&message, _)) = self.leaving.range(MessageId::all_of(position)).next() {
            self.leaving.remove(&message);
        }
    }

    pub(super) fn forget_up_to(&mut self, last: Position) {
        if let Some(ranking) = &mut self.ranking {
            ranking.remove_up_to(last);
        }
        if let Some(sorting) = &mut self.sorting {
            sorting.waiting.aside.remove_up_to(last);
        }
        self.split.retain(|position, _| *position > last);
        self.leaving.retain(|message, _| message.position > last);
    }
}

impl Handle {
    /// Makes a subscription a queue until the client's connection closes. A missing subscription is created, and starts
    /// with the next message. The client is notified under `key` when the topic closes or the cursor is reset.
    pub async fn attach_queue(
        &self,
        subscription: &str,
        key: ConsumerKey,
        client: Arc<dyn Client>,
        options: QueueOptions,
    ) -> Result<QueueOpened, TopicError> {
        let name = Name::from(subscription);
        self.ask(|reply| {
            Message::Request(Box::new(move |topic| {
                topic.upkeep.note_use();
                let is_missing = topic.state.log.is_stored() && !topic.subscriptions.contains(&name);
                let is_ready = !is_missing && !topic.subscriptions.is_changing(&name, &topic.state);
                let prepared = name.clone();
                let attach = move |topic: &mut Topic, outcome: Result<(), TopicError>| {
                    let is_compacted = topic.compacted().is_some();
                    let Topic { subscriptions, state, .. } = topic;
                    let opened = outcome.and_then(|()| {
                        subscriptions.attach_queue(&name, key, client, options, is_compacted, state)
                    });
                    drop(reply.send(opened));
                };
                if is_ready {
                    return attach(topic, Ok(()));
                }
                let prepare = async |operation: Operation| operation.prepare_queue(prepared).await;
                topic.request_operation(Subject::Other, Requester::Consumer(key), prepare, attach);
            }))
        })
        .await
    }

    /// Sends commands to the queue that was attached with `key`. Later deliveries carry the highest `epoch`. If the queue has ended,
    /// the channels of the replies are dropped.
    pub fn command_queue(&self, key: ConsumerKey, epoch: u64, commands: Vec<QueueCommand>) {
        self.send(Message::Queue(key, epoch, commands));
    }
}

impl Operation {
    async fn prepare_queue(&self, name: Name) -> Result<(), TopicError> {
        let wanted = name.clone();
        let plan = self.step(move |Topic { subscriptions, state, .. }| {
            let start = || super::subscribing::cursor_at(state, &StartPosition::Latest, None).mark_delete();
            Ok((!subscriptions.contains(&wanted)).then(start))
        });
        match plan.await? {
            Some(mark) => {
                self.create_subscription(name, mark, BTreeMap::new(), SubscriptionType::Exclusive).await
            }
            None => self.record_use(name).await,
        }
    }
}

impl Subscriptions {
    fn attach_queue(
        &mut self,
        name: &Name,
        key: ConsumerKey,
        client: Arc<dyn Client>,
        options: QueueOptions,
        is_compacted: bool,
        state: &mut TopicState,
    ) -> Result<QueueOpened, TopicError> {
        if !self.contains(name) && !state.log.is_stored() {
            let cursor = super::subscribing::cursor_at(state, &StartPosition::Latest, None);
            self.insert(name, cursor, None, BTreeMap::new(), SubscriptionType::Shared, state)?;
        }
        self.next_consumer += 1;
        let id = ConsumerId(self.next_consumer);
        let subscription = self.find_mut(name)?;
        if subscription.mode.is_queue() {
            return Err(TopicError::NotReady(format!(
                "subscription '{name}' is still in use as a queue; retry"
            )));
        }
        if subscription.consumers.is_empty() {
            subscription.read_compacted =
                is_compacted && state.record.kind_of(name) == ReaderKind::ShareGroup;
        }
        if subscription.kind != SubscriptionType::Shared {
            if !subscription.consumers.is_empty() {
                let message =
                    format!("subscription '{name}' has consumers of type {}", subscription.kind.name());
                return Err(TopicError::ConsumerBusy { message, holder: None });
            }
            subscription.change_type(SubscriptionType::Shared, KeySharedPolicy::default(), state);
        }
        subscription.restart_dispatch(None, state);
        subscription.note_active(state.now_ms());
        let options = subscription.with_stored_order(options);
        let history = subscription.history.get_or_insert_with(|| {
            Box::new(QueueHistory {
                doubtful_through: state.log.last_confirmed(),
                ..QueueHistory::new(state)
            })
        });
        let opened = QueueOpened {
            generation: history.generation,
            doubtful_through: history.doubtful_through,
            awaited_holders: history.holders.len(),
        };
        let had_clients = history.had_consumers || !history.holders.is_empty();
        let sweep = options.expires_anywhere.then(|| Box::new(sweeping::Sweep::new(history, state)));
        subscription.mode = Mode::Queue(Box::new(Queue {
            key,
            id,
            client,
            epoch: 0,
            holders: BTreeMap::new(),
            excused: BTreeSet::new(),
            succession: Succession::begin(history, state),
            unserved_ms: if had_clients { 0 } else { state.now_ms() },
            opening: Opening::Unneeded,
            active: None,
            claimants: BTreeSet::new(),
            sorting: None,
            prefetches: BTreeMap::new(),
            reservation: None,
            turns: 0,
            ranking: (options.priority_max > 0 || options.limit.is_set()).then(Ranking::default),
            has_conflicting_ranks: false,
            sweep,
            inherited: state.readable_up_to(),
            stage: Stage::Delivering,
            leaving: BTreeMap::new(),
            leaving_order: VecDeque::new(),
            passed: VecDeque::new(),
            split: BTreeMap::new(),
            cleared_before: None,
            has_seen_head: false,
            lasting_head: None,
            lacks_room: false,
            wakes_at: None,
            pulls: VecDeque::new(),
            pulled: Vec::new(),
            watchers: Vec::new(),
            waiting: Vec::new(),
            awaiting_dead_letters: Vec::new(),
            charge: state.charge.account().charge(Purpose::Queues, 0),
            options,
        }));
        subscription.note_options(state);
        subscription.restore_rejections(&state.context(None));
        subscription.restore_deadlines(&state.context(None));
        self.consumers.insert(key, (name.clone(), id));
        Ok(opened)
    }

    /// Lets a queue deliver if it has waited for the write of its cursor.
    pub(crate) fn on_cursor_written(&mut self, name: &str) {
        if let Some(subscription) = self.by_name.get_mut(name) {
            subscription.due |= subscription
                .mode
                .queue()
                .is_some_and(|queue| matches!(queue.opening, Opening::Writing { .. }));
        }
    }

    /// Returns the number of registered consumers that only stand for a queue.
    pub(super) fn queues(&self) -> usize {
        self.by_name.values().filter(|subscription| subscription.mode.is_queue()).count()
    }
}

impl Subscription {
    /// Returns the options with the priorities by which this subscription's backlog is ordered.
    fn with_stored_order(&self, mut options: QueueOptions) -> QueueOptions {
        if !self.is_ordered_by_default {
            options.priority_max = options.priority_max.max(options.migrated_priority_max);
        }
        options
    }

    fn queue(&self) -> &Queue {
        self.mode.queue().expect("the caller has checked that the subscription is a queue")
    }

    fn queue_mut(&mut self) -> &mut Queue {
        self.mode.queue_mut().expect("the caller has checked that the subscription is a queue")
    }

    /// Takes all messages from their holders, and reads the backlog again from its start. `ended` is the queue that has
    /// delivered them, if one has.
    fn restart_dispatch(&mut self, ended: Option<&Queue>, state: &TopicState) {
        let pool = self.dispatcher.pool_mut();
        let endings = match ended {
            Some(queue) => Vec::from_iter(queue.endings(pool)),
            None => Vec::from_iter(pool.pending.messages().map(|message| (message, Ending::Failed))),
        };
        for (message, ending) in endings {
            pool.end_lease(message);
            pool.attempts.count(message, ending);
        }
        pool.replay = Default::default();
        self.dead_letters.clear();
        self.rewind(state.log.ledgers());
    }

    /// Ranks the backlog again from its start. As after a move, the messages that clients hold are skipped.
    fn restart_ranking(&mut self, cx: &Context<'_>) {
        let queue = self.queue_mut();
        queue.ranking = Some(Ranking::default());
        queue.has_conflicting_ranks = false;
        queue.inherited = cx.topic.readable_up_to();
        queue.sorting = None;
        self.rewind(cx.ledgers());
    }

    /// Turns the queue back into a plain subscription, whose cursor keeps what the next queue must know.
    pub(super) fn detach_queue(&mut self, cx: &Context<'_>) {
        self.save_rejections();
        let Mode::Queue(queue) = std::mem::take(&mut self.mode) else { return };
        let is_expected = self.dispatcher.pool().unacked > 0
            || queue.options.has_single_active_consumer
            || !queue.claimants.is_empty()
            || queue.discards_without_consumer();
        if let Some(history) = &mut self.history {
            history.had_consumers = cx.now_ms < queue.succession.consumers_expected_until_ms
                || queue.holders.values().any(|holder| !holder.consumers.is_empty());
            history.holders = if is_expected {
                queue.holder_names()
            } else {
                Vec::from_iter(queue.succession.awaited.iter().copied())
            };
        }
        self.read_compacted &= self.consumers.is_empty();
        self.restart_dispatch(Some(&*queue), cx.topic);
        self.note_active(cx.now_ms);
        if queue.has_opened() {
            self.note_change(cx);
        }
    }

    /// Returns the messages of a batch that wait for a consumer, as a bit set.
    fn ready_parts(&self, position: Position, size: u32) -> Vec<u64> {
        let unacked = self.cursor.ack_set_of(position).unwrap_or_else(|| all_parts(size));
        let mut ready = self.cursor.pending().deliverable(position, &unacked, size).unwrap_or(unacked);
        let leaving = self.queue().leaving.range(MessageId::all_of(position)).map(|(message, _)| *message);
        let held = self.dispatcher.pool().pending.parts_of(position);
        for part in held
            .chain(leaving)
            .chain(self.dead_letters.messages_of(position))
            .filter_map(|message| message.part)
        {
            if let Some(word) = ready.get_mut(part.index as usize / 64) {
                *word &= !(1 << (part.index % 64));
            }
        }
        ready
    }

    /// Returns whether a message is held, or is on its way out of the queue.
    fn is_taken(&self, message: MessageId) -> bool {
        self.dispatcher.pool().pending.holder(message).is_some()
            || self.queue().leaving.contains_key(&message)
            || self.dead_letters.holds(message)
    }

    /// Counts the messages that wait for a consumer. A batch that has not been opened counts as one.
    fn ready(&self, cx: &Context<'_>) -> Amount {
        let queue = self.queue();
        let ranked = queue.ranking.as_ref().map(|ranking| ranking.amount() + queue.amount_aside());
        if let Some(ranked) = ranked.filter(|_| self.has_read_all(cx)) {
            return ranked;
        }
        let list = cx.ledgers();
        let unreadable = cx.topic.readable_up_to().map_or(u64::MAX, |last| list.count_after(last.into()));
        let leaving = queue.leaving.keys().copied().chain(self.dead_letters.messages());
        let taken = self.dispatcher.pool().pending.whole_entries()
            + leaving.filter(|message| message.part.is_none()).count()
            + self.delayed.len()
            + self.withheld.len();
        let mut messages = self.backlog(list).saturating_sub(unreadable).saturating_sub(taken as u64);
        for ready in self.ready_in_split_batches() {
            messages = messages.saturating_sub(1) + ready;
        }
        Amount { messages, ..ranked.unwrap_or_default() }
    }

    /// Returns the number of waiting messages in each batch whose messages are handed out one by one.
    fn ready_in_split_batches(&self) -> impl Iterator<Item = u64> {
        let is_open = |position: Position| {
            !self.cursor.is_acked(position)
                && !self.withheld.contains_key(&position)
                && !self.is_taken(position.into())
        };
        let open = self.queue().split.iter().filter(move |(position, _)| is_open(**position));
        open.map(|(position, size)| count_parts(&self.ready_parts(*position, *size)).into())
    }

    /// Returns whether dispatch has seen every readable entry since it was last returned.
    fn has_read_all(&self, cx: &Context<'_>) -> bool {
        self.dispatcher.replay_len() == 0
            && cx.source.as_ref().is_none_or(|source| self.read_position > source.up_to)
    }

    fn status(&self, cx: &Context<'_>) -> QueueStatus {
        let queue = self.queue();
        let pool = self.dispatcher.pool();
        let served = pool
            .members
            .as_slice()
            .iter()
            .filter(|member| queue.active.is_none_or(|active| active == member.id));
        QueueStatus {
            ready: self.ready(cx),
            unacknowledged: pool.unacked.into(),
            credit: served.map(|member| member.permits.max(0).unsigned_abs()).fold(0, u64::saturating_add),
            leaving: (queue.leaving.len() + self.dead_letters.len()) as u64,
            delayed: (self.delayed.len() + self.delayed_retries()) as u64,
        }
    }
}

/// Returns the bit set of all messages of a batch.
pub(super) fn all_parts(size: u32) -> Vec<u64> {
    (0..size).step_by(64).map(|first| u64::MAX >> (64 - (size - first).min(64))).collect()
}

pub(super) fn has_part(parts: &[u64], index: u32) -> bool {
    parts.get(index as usize / 64).is_some_and(|word| word >> (index % 64) & 1 == 1)
}

pub(super) fn count_parts(parts: &[u64]) -> u32 {
    parts.iter().map(|word| word.count_ones()).sum()
}

/// Returns the acknowledgement of this message alone.
impl From<MessageId> for Acked {
    fn from(message: MessageId) -> Acked {
        let position = message.position;
        let Some(part) = message.part else {
            return Acked { position, remaining: Vec::new(), batch_size: None };
        };
        let others = all_parts(part.size).into_iter().zip(message.ack_set()).map(|(all, own)| all & !own);
        Acked { position, remaining: others.collect(), batch_size: Some(part.size) }
    }
}
