//! Adds consumers to subscriptions, creates a subscription for its first consumer, and deletes subscriptions
//! on request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_log::cursor::Cursor;
use magnetar_broker_log::managed_ledger::MarkDelete;
use magnetar_proto_base::ids::{LedgerId, Position};

use super::consumer::Consumer;
use super::dead_letter::DeadLetterQueue;
use super::delayed::Delayed;
use super::durability::Durability;
use super::filter::Wish;
use super::name::check_subscription_name;
use super::selecting::KnownFilters;
use super::state::{Counters, Subscription, dispatcher};
use super::storing::{create_cursor, take_up_cursor};
use super::{Context, Subscriptions};
use crate::accounts::Purpose;
use crate::base::Base;
use crate::compaction::Compacted;
use crate::delivery::{Finder, Reads};
use crate::dispatch::{ConsumerId, ConsumerSpec, JoinError};
use crate::error::{Holder, TopicError};
use crate::rates::{Allowance, Throttle};
use crate::replication::is_replicator;
use crate::request::{
    ConsumerKey, InitialPosition, KeySharedPolicy, Name, StartPosition, Subscribe, SubscriptionType,
};
use crate::timestamp::iso8601;

/// The memory that is charged for a subscription, and for each of its properties, besides their texts.
const SUBSCRIPTION_BYTES: usize = 5 << 10;
const PROPERTY_BYTES: usize = 256;
/// Number of copies of a subscription's name and properties, including those in the keys and records of a standalone.
const TEXT_COPIES: usize = 10;
/// Number of subscriptions that a topic may have although its tenant's memory for topics is exhausted.
const GUARANTEED_SUBSCRIPTIONS: usize = 4;

/// Hard limit on the subscriptions of one topic. Each needs a cursor in memory and, if it is durable, a
/// ledger.
const SUBSCRIPTIONS_MAX: usize = 10_000;

/// Number of consumers tracked for the subscribe rate limit. Beyond it, consumers whose allowance has fully
/// recovered are forgotten.
const CONSUMERS_REMEMBERED: usize = 10_000;

/// Length of a generated consumer name.
const CONSUMER_NAME_CHARS: usize = 10;

impl Subscriptions {
    pub(crate) async fn subscribe(
        &mut self,
        mut request: Subscribe,
        base: &mut Base,
        compacted: Option<&Compacted>,
    ) -> Result<(), TopicError> {
        if let Some(name) = self.of(request.key) {
            if **name == *request.subscription {
                return Ok(());
            }
            self.remove_consumer(request.key, &base.context(None));
        }
        check(&request, base)?;
        let wish = Wish::parse(&request.metadata)?;
        Wish::parse(&request.properties)?;
        if !base.log.is_stored() {
            // A subscription of a non-persistent topic is never durable, and always starts at the next
            // message.
            request.durable = false;
            request.start = None;
            request.rollback = None;
            request.initial_position = InitialPosition::Latest;
        }
        request.read_compacted |= is_replicator(&request.subscription)
            && request.kind.is_single()
            && base.policies.cleanup.compaction.is_some();
        self.may_subscribe(&request, base)?;
        let name: Name = Arc::from(request.subscription.as_str());
        let compacted = compacted.filter(|_| request.read_compacted);
        self.ensure_subscription(&name, &request, base, compacted).await?;
        self.record_use(&name).await?;
        let joined = self.join(&name, request, wish, base);
        if joined.is_err() {
            self.remove_if_abandoned(&name);
        }
        joined
    }

    /// Enforces the subscribe rate limit for the requesting consumer.
    fn may_subscribe(&mut self, request: &Subscribe, base: &Base) -> Result<(), TopicError> {
        let rate = base.policies.subscribe_rate;
        let now = base.now();
        if !rate.is_limited() || is_replicator(&request.subscription) {
            return Ok(());
        }
        if self.subscribing.len() >= CONSUMERS_REMEMBERED {
            self.subscribing.retain(|_, throttle| throttle.opens_at() + rate.period > now);
        }
        let host = request.client.address().rsplit_once(':').map_or("", |(host, _)| host);
        let name = request.consumer_name.as_deref().unwrap_or_default();
        let throttle = self.subscribing.entry(format!("{host} {name}")).or_default();
        throttle.set(rate);
        if throttle.allows(now).is_spent() {
            let text = format!(
                "consumer '{name}' has subscribed as often as the subscribeRate policy allows in {} s; \
                 retry later",
                rate.period.as_secs()
            );
            return Err(TopicError::NotAllowed(text));
        }
        throttle.spend(1, 0, now);
        Ok(())
    }

    async fn ensure_subscription(
        &mut self,
        name: &Name,
        request: &Subscribe,
        base: &mut Base,
        compacted: Option<&Compacted>,
    ) -> Result<(), TopicError> {
        if let Some(existing) = self.by_name.get(name) {
            if existing.durability.is_some() != request.durable {
                let not = if request.durable { "not " } else { "" };
                let text = format!("subscription '{name}' exists and is {not}durable");
                return Err(TopicError::NotAllowed(text));
            }
            return Ok(());
        }
        check_subscription_name(name)?;
        if is_replicator(name) {
            return Err(TopicError::NotAllowed(format!(
                "the subscription name '{name}' is reserved for replication"
            )));
        }
        let initial = match request.initial_position {
            InitialPosition::Latest => StartPosition::Latest,
            InitialPosition::Earliest => StartPosition::Earliest,
        };
        if !request.durable {
            let start = request.start.clone().unwrap_or(initial);
            let cursor = match request.rollback {
                Some(back) => Cursor::new(mark_by_age(base, back).await?),
                None => cursor_at(base, &start, compacted),
            };
            self.insert(name, cursor, None, request.properties.clone(), request.kind, base)
        } else if request.create_missing {
            self.check_total_subscriptions(base)?;
            let mark = match request.rollback {
                Some(back) => mark_by_age(base, back).await?,
                None => cursor_at(base, &initial, compacted).mark_delete(),
            };
            self.create_durable(name, mark, request.properties.clone(), request.kind, base).await
        } else {
            Err(TopicError::SubscriptionNotFound(name.to_string()))
        }
    }

    /// Creates a durable subscription at the earliest position, unless it exists or the topic is
    /// non-persistent.
    pub(crate) async fn ensure_earliest(&mut self, name: &str, base: &mut Base) -> Result<(), TopicError> {
        if self.contains(name) || !base.log.is_stored() {
            return Ok(());
        }
        check_subscription_name(name)?;
        let mark = base.log.ledgers().earliest();
        self.create_durable(&name.into(), mark, Default::default(), SubscriptionType::Exclusive, base).await
    }

    /// Creates a durable subscription at `start`, or returns `Exists` if there is one with this name.
    pub(crate) async fn create(
        &mut self,
        name: &Name,
        start: &StartPosition,
        properties: BTreeMap<String, String>,
        base: &mut Base,
    ) -> Result<(), TopicError> {
        base.log.stored()?;
        if self.contains(name) {
            return Err(TopicError::Exists(format!("subscription '{name}'")));
        }
        Wish::parse(&properties)?;
        let mark = cursor_at(base, start, None).mark_delete();
        self.create_durable(name, mark, properties, SubscriptionType::Exclusive, base).await
    }

    /// Creates a replicator's subscription at the start of the log, or of the compacted ledger if that is given.
    pub(crate) async fn create_replicator(
        &mut self,
        name: &Name,
        properties: BTreeMap<String, String>,
        base: &mut Base,
        compacted: Option<&Compacted>,
    ) -> Result<(), TopicError> {
        let mark = cursor_at(base, &StartPosition::Earliest, compacted).mark_delete();
        self.create_durable(name, mark, properties, SubscriptionType::Exclusive, base).await
    }

    /// Creates a subscription and its cursor. The cursor is durable on return.
    async fn create_durable(
        &mut self,
        name: &Name,
        mark: MarkDelete,
        properties: BTreeMap<String, String>,
        kind: SubscriptionType,
        base: &mut Base,
    ) -> Result<(), TopicError> {
        if !is_replicator(name) {
            self.check_subscription_limit(0, base)?;
        }
        self.check_hard_limit()?;
        let cursor = Cursor::new(mark);
        let created = create_cursor(base, name, &cursor, properties.clone()).await?;
        let (store, cursor, properties) = match created {
            Some(store) => (store, cursor, properties),
            None => take_up_cursor(base, name).await?,
        };
        let durability = Durability::new(store, cursor.mark_delete());
        self.insert(name, cursor, Some(durability), properties, kind, base)
    }

    /// Enforces the limit on subscriptions per topic. `outside` is the number of subscriptions held elsewhere
    /// that also count.
    fn check_subscription_limit(&self, outside: usize, base: &Base) -> Result<(), TopicError> {
        if base.policies.subscriptions_max.is_some_and(|max| self.by_name.len() + outside >= max as usize) {
            let text = "the topic has as many subscriptions as its policies allow; delete one, or raise \
                 maxSubscriptionsPerTopic";
            return Err(TopicError::NotAllowed(text.into()));
        }
        Ok(())
    }

    /// Enforces the subscription limit for a client's request, including the usage held outside the topic.
    /// The broker's own requests do not refresh that usage, so they ignore it.
    pub(crate) fn check_total_subscriptions(&self, base: &Base) -> Result<(), TopicError> {
        if self.by_name.len() >= GUARANTEED_SUBSCRIPTIONS {
            let fits = base.charge.account().check_memory(Purpose::Topics, SUBSCRIPTION_BYTES);
            fits.map_err(|refused| TopicError::NotAllowed(refused.to_string()))?;
        }
        self.check_subscription_limit(self.outside.subscriptions, base)
    }

    fn check_hard_limit(&self) -> Result<(), TopicError> {
        if self.by_name.len() >= SUBSCRIPTIONS_MAX {
            return Err(TopicError::NotAllowed("the topic has too many subscriptions; delete some".into()));
        }
        Ok(())
    }

    pub(super) fn insert(
        &mut self,
        name: &Name,
        cursor: Cursor,
        durability: Option<Durability>,
        properties: BTreeMap<String, String>,
        kind: SubscriptionType,
        base: &mut Base,
    ) -> Result<(), TopicError> {
        self.check_hard_limit()?;
        self.next_serial += 1;
        for owner in cursor.pending().owners() {
            base.transactions().table.note_subscription(owner.into(), name);
        }
        let texts =
            properties.iter().map(|(name, value)| PROPERTY_BYTES + TEXT_COPIES * (name.len() + value.len()));
        let bytes = SUBSCRIPTION_BYTES + TEXT_COPIES * name.len() + texts.sum::<usize>();
        let key_shared = KeySharedPolicy::default();
        let mut throttle = Throttle::default();
        throttle.set(base.policies.dispatch_rate_of(name));
        let subscription = Subscription {
            began_at: Some(cursor.mark_delete()),
            name: name.clone(),
            kind,
            read_compacted: false,
            dispatcher: dispatcher(kind, &key_shared, base),
            key_shared,
            read_position: base.log.ledgers().next_after(cursor.mark_delete()),
            cursor,
            durability,
            consumers: Default::default(),
            preparation: None,
            known_filters: KnownFilters::default(),
            selection: None,
            _charge: base.charge.account().charge(Purpose::Topics, bytes),
            reads: Reads::new(name.clone(), self.next_serial, &base.env.read_budget),
            delayed: Delayed::default(),
            queue: None,
            history: None,
            withheld: BTreeMap::new(),
            dead_letters: DeadLetterQueue::new(self.next_serial),
            properties,
            counters: Counters::new(base.now()),
            reconnect_deadline: None,
            set_at_ms: base.now_ms(),
            has_sent_compacted_only: false,
            due: false,
            is_blocked: false,
            throttle,
            allowance: Allowance::ALL,
            resumes_at: None,
        };
        self.by_name.insert(subscription);
        base.due.age_check = true;
        Ok(())
    }

    fn join(&mut self, name: &Name, request: Subscribe, wish: Wish, base: &Base) -> Result<(), TopicError> {
        let now = base.now();
        let now_ms = base.now_ms();
        let consumers = self.consumers.len() + self.outside.consumers;
        if base.policies.consumers_max.is_some_and(|max| consumers - self.queues() >= max as usize)
            && !is_replicator(name)
        {
            return Err(busy(
                "the topic has as many consumers as its policies allow; raise maxConsumers",
                None,
            ));
        }
        let Some(subscription) = self.by_name.get_mut(name) else {
            return Err(TopicError::SubscriptionNotFound(name.to_string()));
        };
        let max = base.policies.consumers_per_subscription_max;
        if max.is_some_and(|max| subscription.consumers.len() >= max as usize) {
            return Err(busy(
                "the subscription has as many consumers as its policies allow; close one, or raise \
                 maxConsumersPerSubscription",
                None,
            ));
        }
        fit(subscription, &request)?;
        subscription.check_wish(&wish, request.kind)?;
        let list = base.log.ledgers();
        subscription.read_compacted =
            request.read_compacted && (subscription.read_compacted || subscription.consumers.is_empty());
        let same_policy = subscription.key_shared.routing == request.key_shared.routing
            && subscription.key_shared.out_of_order == request.key_shared.out_of_order;
        if !subscription.is_used() && (subscription.kind != request.kind || !same_policy) {
            let policy = KeySharedPolicy { ranges: Vec::new(), ..request.key_shared.clone() };
            subscription.change_type(request.kind, policy, base);
        }
        self.next_consumer += 1;
        let id = ConsumerId(self.next_consumer);
        let consumer_name: Name = match &request.consumer_name {
            Some(given) if !given.is_empty() => Arc::from(given.as_str()),
            _ => Arc::from(base.env.environment.random.alphanumeric(CONSUMER_NAME_CHARS)),
        };
        let spec = ConsumerSpec {
            id,
            name: consumer_name.clone(),
            priority: request.priority,
            ranges: request.key_shared.ranges.clone(),
        };
        let actions = match subscription.dispatcher.add(spec, now) {
            Ok(actions) => actions,
            Err(JoinError::Ranges(conflict)) => return Err(TopicError::ConsumerAssign(conflict.to_string())),
            Err(JoinError::Busy { holder }) => {
                return Err(taken_by(name, subscription.consumers.get(&holder).map(Box::as_ref)));
            }
        };
        if request.kind == SubscriptionType::Exclusive {
            subscription.key_shared.ranges.clone_from(&request.key_shared.ranges);
        }
        self.consumers.insert(request.key, (name.clone(), id));
        subscription.add_wish(id, wish);
        subscription.consumers.insert(id, Box::new(Consumer::new(id, consumer_name, request, now, now_ms)));
        subscription.reconnect_deadline = None;
        subscription.note_active(now_ms);
        subscription.apply(actions, list);
        Ok(())
    }

    pub(crate) async fn unsubscribe(
        &mut self,
        key: ConsumerKey,
        force: bool,
        base: &mut Base,
    ) -> Result<(), TopicError> {
        let Some((name, id)) = self.consumers.get(&key).cloned() else {
            return Err(TopicError::ConsumerNotFound);
        };
        let others = self
            .by_name
            .get(&name)
            .is_some_and(|s| s.queue.is_some() || s.consumers.keys().any(|c| *c != id));
        if others && !force {
            return Err(busy(
                "other consumers are connected to the subscription; close them, or unsubscribe with force",
                None,
            ));
        }
        self.delete_cursor(&name, base).await?;
        self.consumers.remove(&key);
        if let Some(subscription) = self.by_name.get_mut(&name) {
            subscription.remove_consumer(id, &base.context(None));
        }
        self.forget(&name, &base.context(None));
        base.due.release = true;
        base.due.trim = true;
        Ok(())
    }

    /// Deletes a subscription and its cursor, and disconnects its consumers. After an error the subscription
    /// remains, and the call can be retried.
    pub(crate) async fn delete(&mut self, name: &str, base: &mut Base) -> Result<(), TopicError> {
        self.delete_cursor(name, base).await?;
        self.forget(name, &base.context(None));
        base.due.release = true;
        base.due.trim = true;
        Ok(())
    }

    fn forget(&mut self, name: &str, cx: &Context<'_>) {
        self.disconnect_consumers(name, cx);
        self.by_name.remove(name);
    }
}

/// Checks that the topic's type and policies allow this kind of subscription.
fn check(request: &Subscribe, base: &Base) -> Result<(), TopicError> {
    let refused = |text: String| Err(TopicError::NotAllowed(text));
    if request.read_compacted && !base.log.is_stored() {
        return refused(
            "read_compacted needs a persistent topic, because a non-persistent topic stores nothing".into(),
        );
    }
    if request.read_compacted && !request.kind.is_single() {
        return refused("read_compacted needs an Exclusive or Failover subscription".into());
    }
    let types = &base.policies.subscription_types;
    if !types.is_empty()
        && !is_replicator(&request.subscription)
        && !types.iter().any(|allowed| allowed == request.kind.name())
    {
        return refused(format!(
            "subscriptions of type {} are disabled by the subscriptionTypesEnabled policy",
            request.kind.name()
        ));
    }
    if crate::is_internal_cursor(&request.subscription) {
        let name = &request.subscription;
        return refused(format!(
            "the subscription name '{name}' is reserved for the broker; choose another name"
        ));
    }
    Ok(())
}

async fn mark_by_age(base: &mut Base, back: Duration) -> Result<MarkDelete, TopicError> {
    let since = base.now_ms().saturating_sub(back.as_millis() as u64);
    let first = Finder::of(base)?.find_by_time(since).await?;
    let list = base.log.ledgers();
    Ok(first.map_or(list.latest(), |position| list.mark_before(position)).min(base.stable_mark()))
}

/// Returns a cursor whose next entry is the one at `start`. If `compacted` is given, that entry may exist
/// only in the compacted ledger.
pub(super) fn cursor_at(base: &Base, start: &StartPosition, compacted: Option<&Compacted>) -> Cursor {
    let list = base.log.ledgers();
    let only_compacted =
        |at: Position| compacted.is_some_and(|c| at <= c.horizon()) && list.get(at.ledger_id).is_none();
    match start {
        StartPosition::Earliest if compacted.is_some() => Cursor::new(MarkDelete::before(LedgerId(0))),
        StartPosition::Earliest => Cursor::new(list.earliest()),
        StartPosition::Latest => {
            let horizon = compacted.map(|compacted| MarkDelete::after(compacted.horizon()));
            Cursor::new(horizon.map_or(base.stable_mark(), |horizon| horizon.max(base.stable_mark())))
        }
        StartPosition::At { position, ack_set } => {
            let mark = match only_compacted(*position) {
                true => MarkDelete { ledger_id: position.ledger_id, entry: position.entry_id.prev() },
                false if compacted.is_some() => list.clamp(list.mark_before(*position)),
                false => list.skip_expired(list.clamp(list.mark_before(*position))),
            };
            let mut cursor = Cursor::new(mark);
            let is_next = list.next_after(mark) == *position || only_compacted(*position);
            if !ack_set.is_empty() && is_next {
                cursor.ack_batch(*position, ack_set, 64 * ack_set.len() as u32, list);
            }
            cursor
        }
    }
}

/// Checks that a new consumer's subscription type and Key_Shared mode match those of the connected consumers.
fn fit(subscription: &Subscription, request: &Subscribe) -> Result<(), TopicError> {
    if !subscription.is_used() {
        return Ok(());
    }
    if subscription.kind != request.kind {
        let text = format!(
            "subscription is of type {} while it has consumers; use that type, or a name other than {:?}",
            subscription.kind.name(),
            subscription.name
        );
        return Err(busy(&text, None));
    }
    let ours = &subscription.key_shared;
    let theirs = &request.key_shared;
    if request.kind == SubscriptionType::KeyShared
        && (ours.routing != theirs.routing || ours.out_of_order != theirs.out_of_order)
    {
        return Err(TopicError::ConsumerAssign(
            "the consumer's Key_Shared mode (routing or out-of-order delivery) differs from that of the \
             connected consumers"
                .into(),
        ));
    }
    Ok(())
}

fn busy(message: &str, holder: Option<Holder>) -> TopicError {
    TopicError::ConsumerBusy { message: message.to_owned(), holder }
}

fn taken_by(subscription: &str, holder: Option<&Consumer>) -> TopicError {
    let who = holder
        .map(|c| format!(": {:?} from {}, since {}", c.name, c.client.address(), iso8601(c.connected_ms)));
    let who = who.unwrap_or_default();
    let text = format!(
        "exclusive consumer is already connected to {subscription:?}{who}; close it, or use the type Shared"
    );
    busy(&text, holder.map(|consumer| Holder(consumer.key.connection)))
}
