//! Decides the order of a queue's messages, their consumers, and when they expire or overflow. No IO.
//!
//! Every message that was pushed is delayed, ready or unacknowledged, until it leaves through exactly one
//! [`Action::Remove`] or through [`Messages::hand_over`]. A durable queue has only the front of its backlog here.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use magnetar_proto_amqp::Value;
use magnetar_proto_amqp::properties::Property;
use magnetar_proto_base::ids::Position;

use super::{ClientId, ConsumerSpec, Delivery, Settlement};
use crate::dead_letter::Reason;
use crate::message::{Message, expiration_ms};
use crate::topology::{Overflow, QueueKind, Settings};

/// The place of a message in its topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) position: Position,
    /// The message's index and the size of its batch, if it is part of one.
    pub(super) part: Option<(u32, u32)>,
}

#[derive(Debug)]
pub(super) struct Item {
    pub(super) message: Arc<Message>,
    pub(super) place: Option<Place>,
    priority: u8,
    due_ms: u64,
    ttl_ms: Option<u64>,
    is_redelivered: bool,
    /// Number of times that a client has returned the message.
    returns: u64,
}

impl Item {
    fn expires_ms(&self) -> Option<u64> {
        self.ttl_ms.map(|ttl| self.due_ms.saturating_add(ttl))
    }
}

/// A number of messages and the size of their bodies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Amount {
    pub(super) messages: u64,
    pub(super) bytes: u64,
}

impl std::ops::Add for Amount {
    type Output = Amount;

    fn add(self, other: Amount) -> Amount {
        Amount { messages: self.messages + other.messages, bytes: self.bytes + other.bytes }
    }
}

#[derive(Debug)]
pub(super) enum Action {
    Deliver {
        client: ClientId,
        consumer: u64,
        epoch: u32,
        delivery: Delivery,
    },
    /// The message has left the queue. It has a reason unless it was acknowledged or purged.
    Remove(Item, Option<Reason>),
}

/// A consumer's client, and its id there.
type ConsumerKey = (ClientId, u64);

struct Consumer {
    priority: Reverse<i64>,
    is_exclusive: bool,
    joined: u64,
    /// The consumer's place in the round robin.
    turn: u64,
    delivered: u64,
    allowed: u64,
    epoch: u32,
}

impl Consumer {
    fn credit(&self) -> u64 {
        self.allowed.saturating_sub(self.delivered)
    }
}

pub(super) struct Messages {
    settings: Settings,
    /// The messages that wait for a consumer, in the order of their delivery. The number is the message's id.
    ready: BTreeMap<(Reverse<u8>, u64), Item>,
    ready_body_bytes: u64,
    /// The messages of a queue in memory that are not due yet, by their time. A topic keeps its own.
    delayed: BTreeMap<(u64, u64), Item>,
    unacknowledged: BTreeMap<(ClientId, u64), Item>,
    /// The cost of all messages.
    held_bytes: usize,
    consumers: BTreeMap<ConsumerKey, Consumer>,
    /// The consumers that have credit, in the order in which they are served.
    available: BTreeSet<(Reverse<i64>, u64, ConsumerKey)>,
    /// The only consumer that is served, if the queue has a single active consumer.
    active: Option<ConsumerKey>,
    /// Number of further deliveries to consumers that a rate limit allows.
    pub(super) deliveries_left: u64,
    /// The source of ids and turns.
    counter: u64,
    actions: VecDeque<Action>,
}

impl Messages {
    pub(super) fn new(settings: Settings) -> Self {
        Messages {
            settings,
            ready: BTreeMap::new(),
            ready_body_bytes: 0,
            delayed: BTreeMap::new(),
            unacknowledged: BTreeMap::new(),
            held_bytes: 0,
            consumers: BTreeMap::new(),
            available: BTreeSet::new(),
            active: None,
            deliveries_left: u64::MAX,
            counter: 0,
            actions: VecDeque::new(),
        }
    }

    pub(super) fn ready(&self) -> Amount {
        Amount { messages: self.ready.len() as u64, bytes: self.ready_body_bytes }
    }

    pub(super) fn unacknowledged(&self) -> u64 {
        self.unacknowledged.len() as u64
    }

    pub(super) fn consumers(&self) -> u64 {
        self.consumers.len() as u64
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    pub(super) fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns the time at which [`Self::advance`] has work to do, in ms since 1970.
    pub(super) fn deadline_ms(&self) -> Option<u64> {
        let expiry = self.ready.first_key_value().and_then(|(_, head)| head.expires_ms());
        expiry.into_iter().chain(self.delayed.first_key_value().map(|((due_ms, _), _)| *due_ms)).min()
    }

    fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    /// Adds a message at the end of its priority. Its time to live counts from `due_ms`.
    pub(super) fn push(
        &mut self,
        message: Message,
        place: Option<Place>,
        due_ms: u64,
        is_redelivered: bool,
        now_ms: u64,
    ) {
        let properties = message.decoded_properties();
        let own_ttl = properties.string(Property::Expiration).and_then(expiration_ms);
        let item = Item {
            priority: (properties.number(Property::Priority).unwrap_or(0) as u8)
                .min(self.settings.priority_max),
            ttl_ms: own_ttl.into_iter().chain(self.settings.message_ttl_ms).min(),
            message: Arc::new(message),
            place,
            due_ms,
            is_redelivered,
            returns: 0,
        };
        self.held_bytes += item.message.cost();
        let id = self.next_number();
        if place.is_none() && due_ms > now_ms {
            self.delayed.insert((due_ms, id), item);
        } else if item.ttl_ms == Some(0)
            && self.ready.is_empty()
            && let Some(consumer) = self.next_consumer()
        {
            // A time to live of 0 means that the message is delivered at once or never.
            self.deliver(consumer, id, item);
        } else {
            self.make_ready(id, item);
        }
    }

    fn make_ready(&mut self, id: u64, item: Item) {
        self.ready_body_bytes += item.message.body.len() as u64;
        let replaced = self.ready.insert((Reverse(item.priority), id), item);
        assert!(replaced.is_none(), "a message is in the queue once");
    }

    fn pop_head(&mut self) -> Option<(u64, Item)> {
        let ((_, id), item) = self.ready.pop_first()?;
        self.ready_body_bytes -= item.message.body.len() as u64;
        Some((id, item))
    }

    fn remove(&mut self, item: Item, reason: Option<Reason>) {
        self.held_bytes -= item.message.cost();
        self.actions.push_back(Action::Remove(item, reason));
    }

    fn expire_head(&mut self, now_ms: u64) {
        while self
            .ready
            .first_key_value()
            .is_some_and(|(_, head)| head.expires_ms().is_some_and(|at| at <= now_ms))
            && let Some((_, item)) = self.pop_head()
        {
            self.remove(item, Some(Reason::Expired));
        }
    }

    /// Expires, delivers and drops messages. `unread` is the part of the backlog that has not been pushed yet.
    pub(super) fn advance(&mut self, now_ms: u64, unread: Amount) {
        while let Some(due) = self.delayed.first_entry().filter(|first| first.key().0 <= now_ms) {
            let item = due.remove();
            let id = self.next_number();
            self.make_ready(id, item);
        }
        loop {
            self.expire_head(now_ms);
            let consumer = self.next_consumer();
            let overflows =
                self.settings.overflow == Overflow::DropHead && self.exceeds_limit(self.ready() + unread);
            if consumer.is_none() && !overflows {
                return;
            }
            let Some((id, item)) = self.pop_head() else { return };
            match consumer {
                Some(consumer) => self.deliver(consumer, id, item),
                None => self.remove(item, Some(Reason::MaxLength)),
            }
        }
    }

    fn exceeds_limit(&self, amount: Amount) -> bool {
        let Settings { length_max, bytes_max, .. } = self.settings;
        length_max.is_some_and(|max| amount.messages > max) || bytes_max.is_some_and(|max| amount.bytes > max)
    }

    /// Returns whether the length limit refuses the last of the `coming` messages, none of which has been pushed yet.
    pub(super) fn refuses(&self, coming: Amount) -> bool {
        // The messages that consumers are waiting for never stay in the queue.
        let served =
            self.consumers.iter().filter(|(key, _)| self.active.is_none_or(|active| active == **key));
        let credit = served.map(|(_, consumer)| consumer.credit()).fold(0, u64::saturating_add);
        let messages = coming.messages.saturating_sub(credit);
        let staying = Amount { messages, bytes: coming.bytes / coming.messages.max(1) * messages };
        self.exceeds_limit(self.ready() + if credit == 0 { coming } else { staying })
    }

    fn next_consumer(&self) -> Option<ConsumerKey> {
        match self.active {
            _ if self.deliveries_left == 0 => None,
            Some(active) => Some(active).filter(|active| self.consumers[active].credit() > 0),
            None => self.available.first().map(|(_, _, key)| *key),
        }
    }

    /// Changes a consumer. It goes to the end of the round if it was served or had no credit before.
    fn update(&mut self, key: ConsumerKey, change: impl FnOnce(&mut Consumer)) {
        let turn = self.next_number();
        let Some(consumer) = self.consumers.get_mut(&key) else { return };
        let was_available = self.available.remove(&(consumer.priority, consumer.turn, key));
        let delivered = consumer.delivered;
        change(consumer);
        if !was_available || consumer.delivered > delivered {
            consumer.turn = turn;
        }
        if consumer.credit() > 0 {
            self.available.insert((consumer.priority, consumer.turn, key));
        }
    }

    fn deliver(&mut self, key: ConsumerKey, id: u64, item: Item) {
        self.deliveries_left -= 1;
        self.update(key, |consumer| consumer.delivered += 1);
        let (client, consumer) = key;
        let delivery = self.lend(client, id, item);
        self.actions.push_back(Action::Deliver {
            client,
            consumer,
            epoch: self.consumers[&key].epoch,
            delivery,
        });
    }

    fn lend(&mut self, client: ClientId, id: u64, item: Item) -> Delivery {
        let message = if item.returns > 0 && self.settings.kind == QueueKind::Quorum {
            Arc::new(
                item.message.with_header("x-delivery-count", Value::LongLongInt(item.returns.cast_signed())),
            )
        } else {
            Arc::clone(&item.message)
        };
        let delivery =
            Delivery { id, is_of_stream: false, is_redelivered: item.is_redelivered, message, _charge: None };
        self.unacknowledged.insert((client, id), item);
        delivery
    }

    pub(super) fn get(&mut self, client: ClientId, now_ms: u64) -> Option<Delivery> {
        self.expire_head(now_ms);
        let (id, item) = self.pop_head()?;
        Some(self.lend(client, id, item))
    }

    /// Adds a consumer without credit. Returns false if it or another consumer must be the only one.
    pub(super) fn add_consumer(&mut self, client: ClientId, spec: &ConsumerSpec) -> bool {
        if self.consumers.first_key_value().is_some_and(|(_, other)| other.is_exclusive || spec.is_exclusive)
        {
            return false;
        }
        let joined = self.next_number();
        let (priority, is_exclusive) = (Reverse(spec.priority), spec.is_exclusive);
        let consumer =
            Consumer { priority, is_exclusive, joined, turn: joined, delivered: 0, allowed: 0, epoch: 0 };
        self.consumers.entry((client, spec.id)).or_insert(consumer);
        self.choose_active();
        true
    }

    fn choose_active(&mut self) {
        if self.settings.has_single_active_consumer && self.active.is_none() {
            self.active =
                self.consumers.iter().min_by_key(|(_, consumer)| consumer.joined).map(|(key, _)| *key);
        }
    }

    pub(super) fn set_credit(&mut self, client: ClientId, consumer: u64, total: u64, epoch: u32) {
        self.update((client, consumer), |consumer| (consumer.allowed, consumer.epoch) = (total, epoch));
    }

    /// Removes a consumer, whose client keeps its unacknowledged messages. Returns whether it existed.
    pub(super) fn cancel(&mut self, client: ClientId, consumer: u64) -> bool {
        let key = (client, consumer);
        let Some(removed) = self.consumers.remove(&key) else { return false };
        self.available.remove(&(removed.priority, removed.turn, key));
        self.active.take_if(|active| *active == key);
        self.choose_active();
        true
    }

    /// Removes a client's consumers and requeues its messages. Returns whether it had a consumer.
    pub(super) fn leave(&mut self, client: ClientId) -> bool {
        let of_client = (client, 0)..=(client, u64::MAX);
        let consumers = Vec::from_iter(self.consumers.range(of_client.clone()).map(|((_, id), _)| *id));
        consumers.iter().for_each(|consumer| _ = self.cancel(client, *consumer));
        for id in Vec::from_iter(self.unacknowledged.range(of_client).map(|((_, id), _)| *id)) {
            self.settle(client, id, Settlement::Requeue);
        }
        !consumers.is_empty()
    }

    /// Settles a message. One that the client does not hold is ignored.
    pub(super) fn settle(&mut self, client: ClientId, id: u64, how: Settlement) {
        let Some(mut item) = self.unacknowledged.remove(&(client, id)) else { return };
        if how == Settlement::Requeue {
            item.is_redelivered = true;
            item.returns += 1;
        }
        match how {
            Settlement::Acknowledge => self.remove(item, None),
            Settlement::Reject => self.remove(item, Some(Reason::Rejected)),
            _ if self.settings.delivery_limit.is_some_and(|limit| item.returns > limit) => {
                self.remove(item, Some(Reason::DeliveryLimit));
            }
            Settlement::Requeue | Settlement::Release => self.make_ready(id, item),
        }
    }

    /// Takes messages of a client out of the queue, for a transaction. It takes none unless the client holds them all.
    pub(super) fn hand_over(&mut self, client: ClientId, ids: &[u64]) -> Option<Vec<Item>> {
        ids.iter().all(|id| self.unacknowledged.contains_key(&(client, *id))).then_some(())?;
        let items = Vec::from_iter(ids.iter().filter_map(|id| self.unacknowledged.remove(&(client, *id))));
        self.held_bytes -= items.iter().map(|item| item.message.cost()).sum::<usize>();
        Some(items)
    }

    /// Removes the ready messages whose entries precede `first`.
    pub(super) fn remove_before(&mut self, first: Position) {
        let is_removed = |_: &_, item: &mut Item| item.place.is_some_and(|place| place.position < first);
        for (_, item) in Vec::from_iter(self.ready.extract_if(.., is_removed)) {
            self.ready_body_bytes -= item.message.body.len() as u64;
            self.remove(item, None);
        }
    }

    /// Removes the ready messages.
    pub(super) fn purge(&mut self) {
        while let Some((_, item)) = self.pop_head() {
            self.remove(item, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn queue(settings: Settings, consumers: &[(i64, u64)]) -> Messages {
        let mut queue = Messages::new(settings);
        for (client, (priority, credit)) in (0..).zip(consumers) {
            queue.add_consumer(
                client,
                &ConsumerSpec { id: 0, priority: *priority, is_exclusive: false, offset: None },
            );
            queue.set_credit(client, 0, *credit, 0);
        }
        queue
    }

    fn push(queue: &mut Messages, number: usize, now_ms: u64) {
        queue.push(
            Message { routing_key: number.to_string(), ..Message::default() },
            None,
            now_ms,
            false,
            now_ms,
        );
        queue.advance(now_ms, Amount::default());
    }

    fn receivers(mut queue: Messages, count: usize) -> Vec<ClientId> {
        (0..count).for_each(|number| push(&mut queue, number, 0));
        let client = |action| if let Action::Deliver { client, .. } = action { Some(client) } else { None };
        queue.actions.into_iter().filter_map(client).collect()
    }

    #[test]
    fn consumers_take_turns_and_a_lower_priority_gets_only_what_the_higher_cannot_take() {
        assert_eq!(receivers(queue(Settings::default(), &[(0, 9), (5, 2), (5, 1)]), 5), [1, 2, 1, 0, 0]);
    }

    #[test]
    fn a_single_active_consumer_without_credit_is_not_replaced() {
        let settings = Settings { has_single_active_consumer: true, ..Settings::default() };
        assert_eq!(receivers(queue(settings, &[(0, 2), (5, 9)]), 5), [0, 0]);
    }

    proptest! {
        #[test]
        fn every_message_leaves_the_queue_exactly_once(
            steps in prop::collection::vec((0..8_u8, 0..3_u64, 0..60_u64), 0..200),
            length_max in prop::option::of(0..5_u64),
            message_ttl_ms in prop::option::of(0..20_u64),
            delivery_limit in prop::option::of(0..3_u64),
        ) {
            let settings = Settings { length_max, message_ttl_ms, delivery_limit, ..Settings::default() };
            let mut queue = queue(settings, &[(0, 3), (0, 3), (1, 3)]);
            let mut pushed = 0;
            for (now_ms, (step, client, number)) in (0..).zip(steps) {
                let held = queue.unacknowledged.keys().nth(number as usize % 3).copied().unwrap_or_default();
                match step {
                    0..=2 => { push(&mut queue, pushed, now_ms); pushed += 1 }
                    3 => queue.set_credit(client, 0, number, 0),
                    4 => _ = queue.get(client, now_ms),
                    5 => queue.settle(held.0, held.1, [Settlement::Requeue, Settlement::Release][number as usize % 2]),
                    6 => queue.settle(held.0, held.1, [Settlement::Acknowledge, Settlement::Reject][number as usize % 2]),
                    _ if number < 6 => _ = queue.leave(client),
                    _ => {}
                }
                queue.advance(now_ms, Amount::default());
                prop_assert!(queue.ready().messages <= length_max.unwrap_or(u64::MAX));
            }
            (0..3).for_each(|client| _ = queue.leave(client));
            queue.purge();
            prop_assert_eq!(queue.held_bytes(), 0);
            let number = |action| if let Action::Remove(item, _) = action { item.message.routing_key.parse().ok() } else { None };
            let mut removed: Vec<usize> = queue.actions.into_iter().filter_map(number).collect();
            removed.sort_unstable();
            prop_assert_eq!(removed, Vec::from_iter(0..pushed));
        }
    }
}
