//! One subscription: its cursor, its dispatcher and its consumers.

use std::collections::BTreeMap;
use std::time::Duration;

use hashbrown::HashMap;
use magnetar_broker_log::cursor::Cursor;
use magnetar_broker_log::managed_ledger::{LedgerList, MarkDelete};
use magnetar_proto::ids::Position;
use magnetar_proto::pulsar::message::Summary;

use super::Context;
use super::consumer::Consumer;
use super::dead_letter::Departing;
use super::delayed::Delayed;
use super::dispatching::REPLAY_PULL;
use super::durability::Durability;
use super::preparing::Preparation;
use crate::base::Base;
use crate::delivery::Reads;
use crate::dispatch::{
    Action, ActiveRule, ConsumerId, Dispatcher, KeyShared, Routing, Shared, SingleActive, key_hash,
};
use crate::rates::{Allowance, Counter, Throttle};
use crate::request::{KeySharedPolicy, Name, SubscriptionType};

/// Counters that stats show.
#[derive(Default)]
pub(super) struct Counters {
    pub(super) out: Counter,
    /// The bytes by which converted entries were larger than what was sent of them. Dispatch rates count them too.
    pub(super) expanded_bytes: u64,
    pub(super) redelivered: Counter,
    pub(super) acked: Counter,
    pub(super) expired: Counter,
    /// What no consumer could take, where nothing is stored.
    pub(super) dropped: Counter,
    pub(super) accepted: u64,
    pub(super) rejected: u64,
    pub(super) dead_letters: u64,
    pub(super) last_expire_ms: u64,
    pub(super) last_flow_ms: u64,
    pub(super) last_consumed_ms: u64,
    pub(super) last_acked_ms: u64,
    pub(super) last_mark_delete_ms: u64,
}

impl Counters {
    pub(super) fn new(now: Duration) -> Self {
        let new = Counter::new(now);
        Counters { out: new, redelivered: new, acked: new, expired: new, dropped: new, ..Counters::default() }
    }

    /// Returns the messages and the bytes that have counted against dispatch rates.
    pub(super) fn rated(&self) -> (u64, u64) {
        (self.out.messages, self.out.bytes + self.expanded_bytes)
    }
}

/// Invariant: every entry between mark-delete and `read_position` is acknowledged, or a departing dead letter, or (where the
/// dispatcher tracks entries) pending, in the replay set or delayed, or (where it does not) sent to the active consumer.
pub(super) struct Subscription {
    pub(super) name: Name,
    pub(super) kind: SubscriptionType,
    /// All consumers asked for what compaction has left, in place of what it stands for.
    pub(super) read_compacted: bool,
    pub(super) key_shared: KeySharedPolicy,
    pub(super) cursor: Cursor,
    /// `None`: not durable, gone with its last consumer.
    pub(super) durability: Option<Durability>,
    pub(super) dispatcher: Dispatcher,
    pub(super) consumers: HashMap<ConsumerId, Consumer>,
    /// The next entry to be looked at is at or after it.
    pub(super) read_position: Position,
    pub(super) reads: Reads,
    /// `None` until an entry has had to wait for its conversion or for the filter.
    pub(super) preparation: Option<Box<Preparation>>,
    pub(super) delayed: Delayed,
    pub(super) departing: Departing,
    pub(super) properties: BTreeMap<String, String>,
    pub(super) counters: Counters,
    /// Not durable, and its consumers were sent away by a seek: when to give up waiting for them.
    pub(super) forsaken_at: Option<Duration>,
    /// When it was made, or set to another place, since this topic was loaded; in ms since 1970.
    pub(super) set_at_ms: u64,
    /// Its first mark-delete, if it was made since this topic was loaded.
    pub(super) began_at: Option<MarkDelete>,
    /// An entry that only the compacted ledger still has was given out since the last rewind.
    pub(super) given_before_all: bool,
    /// Something happened after which dispatch may get further.
    pub(super) due: bool,
    /// The dispatch that has just ended would take no entry, however many came.
    pub(super) is_blocked: bool,
    /// The rate at which it is sent.
    pub(super) throttle: Throttle,
    /// What is left of that while it is sent.
    pub(super) allowance: Allowance,
    /// When there is some again, after it was used up.
    pub(super) resumes_at: Option<Duration>,
}

/// Which entries belong together for this subscription type; see `EntryInfo::tag`.
pub(super) fn tag(kind: SubscriptionType, routing: Routing, entry: &Summary) -> Option<u32> {
    match kind {
        SubscriptionType::KeyShared => {
            Some(match entry.ordering_key.as_ref().or(entry.partition_key.as_ref()) {
                Some(key) => key_hash(key),
                // Producers batch them with the keys of the first bucket.
                None if routing == Routing::Buckets => 0,
                // Messages without a key spread over the consumers.
                None => {
                    let producer = String::from_utf8_lossy(&entry.producer_name);
                    key_hash(format!("{producer}-{}", entry.sequence_id).as_bytes())
                }
            })
        }
        SubscriptionType::Shared => entry.chunk.as_ref().map(|chunk| {
            let producer = entry.producer_name.iter();
            key_hash(&producer.chain(&chunk.uuid).copied().collect::<Vec<u8>>())
        }),
        SubscriptionType::Exclusive | SubscriptionType::Failover => None,
    }
}

/// A dispatcher without consumers.
pub(super) fn dispatcher(kind: SubscriptionType, policy: &KeySharedPolicy, topic: &Base) -> Dispatcher {
    let limits = topic.dispatch_limits();
    match kind {
        SubscriptionType::Exclusive => Dispatcher::SingleActive(SingleActive::new(ActiveRule::Exclusive)),
        SubscriptionType::Failover => {
            let rule = match topic.partition.and_then(|n| u32::try_from(n).ok()) {
                Some(n) => ActiveRule::Partition(n),
                None => ActiveRule::Topic(topic.name.to_string()),
            };
            Dispatcher::SingleActive(SingleActive::new(rule))
        }
        SubscriptionType::Shared => Dispatcher::Shared(Shared::new(limits)),
        SubscriptionType::KeyShared => {
            Dispatcher::KeyShared(KeyShared::new(policy.routing, policy.out_of_order, limits))
        }
    }
}

impl Subscription {
    /// Goes back to the first entry not acknowledged. For dispatchers that track entries the caller replaces or empties
    /// the dispatcher, or nothing was read yet.
    pub(super) fn rewind(&mut self, ledgers: &LedgerList) {
        self.cursor.wait_before_all(self.read_compacted, ledgers);
        self.given_before_all = false;
        self.read_position = self.first_position(ledgers);
        self.reads.clear();
        self.preparation = None;
        self.delayed.clear();
        self.due = true;
    }

    pub(super) fn first_position(&self, ledgers: &LedgerList) -> Position {
        let mark = self.cursor.mark_delete();
        match self.read_compacted && ledgers.is_before_all(mark.ledger_id) {
            true => mark.next_position(),
            false => ledgers.next_after(mark),
        }
    }

    pub(super) fn apply(&mut self, actions: Vec<Action>, ledgers: &LedgerList) {
        for action in actions {
            match action {
                Action::Rewind => self.rewind(ledgers),
                Action::Notify { consumer, active } => {
                    if let Some(consumer) = self.consumers.get(&consumer) {
                        consumer.send_active(active);
                    }
                }
            }
        }
        self.due = true;
    }

    /// Takes a consumer out; the others get what it held.
    pub(super) fn remove_consumer(&mut self, id: ConsumerId, cx: &Context<'_>) {
        if self.consumers.remove(&id).is_none() {
            return;
        }
        self.note_active(cx.now_ms);
        let actions = self.dispatcher.remove(id, cx.now);
        self.apply(actions, cx.ledgers());
    }

    pub(super) fn flow(&mut self, id: ConsumerId, permits: u32, cx: &Context<'_>) {
        let Some(consumer) = self.consumers.get_mut(&id) else { return };
        consumer.last_flow_ms = cx.now_ms;
        self.counters.last_flow_ms = cx.now_ms;
        let actions = self.dispatcher.flow(id, permits);
        self.apply(actions, cx.ledgers());
    }

    pub(super) fn redeliver(
        &mut self,
        id: ConsumerId,
        ids: &[Position],
        epoch: Option<u64>,
        cx: &Context<'_>,
    ) {
        let Some(consumer) = self.consumers.get_mut(&id) else { return };
        if epoch.is_some() {
            consumer.epoch = epoch;
        }
        let first;
        let ids = match (ids, self.dispatcher.tracks_entries()) {
            ([], true) => None,
            ([], false) => {
                first = self.note_given_back(cx);
                Some(first.as_slice())
            }
            (ids, _) => Some(ids),
        };
        let actions = self.dispatcher.redeliver(id, ids);
        self.apply(actions, cx.ledgers());
    }

    /// Since when it has had no consumer, in ms since 1970. `None` while it has one, and if it is not durable.
    pub(super) fn unused_since_ms(&self) -> Option<u64> {
        self.durability.as_ref().filter(|_| self.consumers.is_empty()).map(Durability::last_active_ms)
    }

    /// A consumer has come or gone.
    pub(super) fn note_active(&mut self, now_ms: u64) {
        if let Some(durability) = &mut self.durability {
            durability.note_active(now_ms);
        }
    }

    /// Entries not acknowledged.
    pub(super) fn backlog(&self, ledgers: &LedgerList) -> u64 {
        let after = ledgers.count_after(self.cursor.mark_delete());
        after.saturating_sub(self.cursor.individually_acked())
    }

    /// The next moment at which something is to be done.
    pub(super) fn deadline(&self, now: Duration, now_ms: u64) -> Option<Duration> {
        // What is overdue is pulled by dispatch, which needs no timer but something to happen.
        let pulled = !self.consumers.is_empty()
            && self.resumes_at.is_none()
            && self.dispatcher.replay_len() < REPLAY_PULL;
        let delayed = self.delayed.next_due().filter(|_| pulled).map(|at| {
            let wait = u64::try_from(at).unwrap_or(0).saturating_sub(now_ms);
            now + Duration::from_millis(wait)
        });
        let durability = self.durability.as_ref().and_then(Durability::deadline);
        let departing = self.departing.deadline();
        let dispatcher = self.dispatcher.deadline();
        let reads = self.reads.deadline();
        let all = [delayed, durability, dispatcher, reads, departing, self.forsaken_at, self.resumes_at];
        all.into_iter().flatten().min()
    }

    /// Lets time pass. The cursor's persistence is the topic's business.
    pub(super) fn on_timer(&mut self, cx: &Context<'_>) {
        let actions = self.dispatcher.on_timer(cx.now);
        if !actions.is_empty() {
            self.apply(actions, cx.ledgers());
        }
        self.reads.on_timer(cx.now);
        self.retry_departures(cx);
        self.due = true;
    }
}
