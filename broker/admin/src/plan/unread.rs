//! Counts the unread messages that a change takes from the readers of some topics, within a deadline.

use std::cmp::{Reverse, min_by_key};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_core::access::{Caller, Permission, Scope};
use magnetar_broker_core::namespace::internal_topics::is_internal;
use magnetar_broker_core::service::BrokerService;
use magnetar_common::text::count;
use magnetar_common::topic_name::{Domain, Form, NamespaceName, TopicName};

use super::Plan;
use crate::error::{AdminError, AdminResult};
use crate::readers::{self, Lag, Reader, ReaderKind, Start, Stored, Wanted, Work, at_owner};
use crate::targets;

/// Time after which a plan reports the remaining topics as not counted.
pub(super) const COUNT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of topics that one plan counts. Counting loads a topic.
const TOPICS_MAX: usize = 200;
const TOPICS_AT_A_TIME: usize = 8;
/// Maximum number of readers that a warning names.
const EXAMPLES_MAX: usize = 5;

/// A rule by which a change takes messages from readers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Cut {
    pub(super) readers: Readers,
    pub(super) kept: Kept,
    /// Whether the broker holds the producers instead of deleting what exceeds the limit.
    pub(super) holds_producers: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Readers {
    /// Every reader. In a topic without one, all stored messages are unread.
    All,
    /// The future readers of the messages that are older than every subscription, in a topic without groups.
    Nobody,
    /// Kafka's groups, share groups and RocketMQ's groups.
    Groups,
    /// Every reader that has a cursor, which excludes Kafka's groups.
    Cursors,
    IdleSubscriptions,
    /// The reader with a cursor that has this name.
    Cursor(String),
}

/// The messages of each partition that a reader keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kept {
    Nothing,
    From(Start),
    NewestBytes(u64),
    AllButOldest(u64),
}

impl Cut {
    pub(super) fn deleting(readers: Readers, kept: Kept) -> Cut {
        Cut { readers, kept, holds_producers: false }
    }
}

impl Readers {
    fn include(&self, reader: &Reader) -> bool {
        let has_cursor = reader.kind != ReaderKind::KafkaGroup;
        match self {
            Readers::All => true,
            Readers::Nobody => false,
            Readers::Groups => !matches!(reader.kind, ReaderKind::Subscription | ReaderKind::Queue),
            Readers::Cursors => has_cursor,
            Readers::IdleSubscriptions => {
                has_cursor && reader.kind != ReaderKind::Queue && reader.member_count == 0
            }
            Readers::Cursor(name) => has_cursor && reader.name == *name,
        }
    }
}

/// The counts of one topic, or their sums.
#[derive(Default)]
pub(super) struct Tally {
    /// The largest loss of one reader in each topic.
    losses: Vec<Loss>,
    /// The topics whose producers are held.
    held: Vec<TopicName>,
    pub(super) stored: Stored,
    /// Whether any cut has applied to a reader.
    pub(super) has_reader: bool,
    uncounted: usize,
    failure: Option<AdminError>,
}

struct Loss {
    place: String,
    messages: Lag,
}

/// Returns the topics of users in these namespaces. A partitioned topic appears once, and a scalable topic as its segments.
pub(super) async fn topics_of(
    service: &BrokerService,
    namespaces: &[NamespaceName],
) -> AdminResult<Vec<TopicName>> {
    let mut topics = BTreeSet::new();
    for namespace in namespaces {
        let partitioned =
            BTreeSet::from_iter(service.store.partitioned_topics(Domain::Persistent, namespace).await?);
        for topic in service.store.stored_topics(namespace).await? {
            let whole = topic.without_partition();
            topics.insert(if partitioned.contains(&whole) { whole } else { topic });
        }
    }
    topics.retain(|topic| !is_internal(topic));
    Ok(Vec::from_iter(topics))
}

/// Returns the topics that store the messages of one name, or 404.
pub(super) async fn parts_of(service: &BrokerService, topic: &TopicName) -> AdminResult<Vec<TopicName>> {
    if topic.domain() == Domain::NonPersistent {
        return Ok(Vec::new());
    }
    // A scalable topic shares its policies with its regular name, and a migrated one keeps its former partitions.
    if topic.form() != Form::Segment && topic.partition().is_none() && is_scalable(service, topic).await? {
        let mut parts = service.store.stored_topics(topic.namespace()).await?;
        parts.retain(|stored| stored.whole() == topic.whole());
        return Ok(parts);
    }
    if service.store.topic_exists(topic).await? || service.store.partitions(topic).await?.is_some() {
        return Ok(vec![topic.clone()]);
    }
    // A partition that was never used is empty.
    if topic.partition().is_some() && service.store.partitions(&topic.without_partition()).await?.is_some() {
        return Ok(Vec::new());
    }
    Err(AdminError::not_found(format!("topic {topic}")))
}

async fn is_scalable(service: &BrokerService, topic: &TopicName) -> AdminResult<bool> {
    Ok(service.store.scalable(&topic.scalable()).await?.is_some())
}

/// Applies the same cuts to all topics.
pub(super) async fn count_alike(
    service: &Arc<BrokerService>,
    caller: &Caller,
    topics: Vec<TopicName>,
    cuts: &[Cut],
) -> Tally {
    count_each(service, caller, topics, |_| async { Ok(cuts.to_vec()) }).await
}

pub(super) async fn count_each<F: Future<Output = AdminResult<Vec<Cut>>>>(
    service: &Arc<BrokerService>,
    caller: &Caller,
    topics: Vec<TopicName>,
    cuts_of: impl Fn(TopicName) -> F,
) -> Tally {
    let mut tally = Tally { uncounted: topics.len(), ..Tally::default() };
    let counts = stream::iter(topics).take(TOPICS_MAX).map(|topic| {
        let cuts = cuts_of(topic.clone());
        async move { count_topic(service, caller, &topic, &cuts.await?).await }
    });
    let mut counts =
        pin!(counts.buffer_unordered(TOPICS_AT_A_TIME).take_until(service.clock.sleep(COUNT_TIMEOUT)));
    while let Some(outcome) = counts.next().await {
        match outcome {
            Ok(counted) => tally.add(counted),
            Err(error) => tally.failure = Some(error),
        }
    }
    tally
}

async fn count_topic(
    service: &Arc<BrokerService>,
    caller: &Caller,
    topic: &TopicName,
    cuts: &[Cut],
) -> AdminResult<Tally> {
    let mut tally = Tally::default();
    if cuts.is_empty() {
        return Ok(tally);
    }
    let name = match cuts {
        [Cut { readers: Readers::Cursor(name), .. }] => Some(name.as_str()),
        _ => None,
    };
    let has_groups = name.is_none() && !is_scalable(service, topic).await?;
    let listing = readers::list(service, caller, topic, Wanted { name, has_groups }).await?;
    if let Some(problem) = listing.problems.first() {
        return Err(AdminError::precondition(problem));
    }
    let mut partitions = BTreeMap::new();
    for partition in targets::used(service, topic).await? {
        let stored = stored_from(service, &partition, Start::First).await?;
        tally.stored.add(stored);
        partitions.insert(partition.partition().unwrap_or(0), (partition, stored));
    }
    let may_name = service.access.allows(caller, &Permission::Lookup(Scope::Topic(topic.clone()))).await?;
    let topic_text = if may_name { topic.as_str() } else { "a topic" };

    for cut in cuts {
        let mut backlogs = Vec::new();
        for reader in listing.readers.iter().filter(|reader| cut.readers.include(reader)) {
            let kind = reader.kind.name();
            // A queue's subscription does not have the queue's name.
            let place = if reader.kind == ReaderKind::Queue {
                format!("of the {kind} in {topic_text}")
            } else {
                format!("of the {kind} {:?} in {topic_text}", reader.name)
            };
            backlogs.push((
                place,
                BTreeMap::from_iter(reader.partitions.iter().map(|of| (of.partition, of.lag))),
            ));
            tally.has_reader = true;
        }
        if listing.readers.is_empty() && matches!(cut.readers, Readers::All | Readers::Nobody) {
            let lags = partitions.iter().map(|(number, (_, stored))| (*number, stored.messages));
            backlogs.push((format!("in {topic_text}, which has no reader"), BTreeMap::from_iter(lags)));
        } else if cut.readers == Readers::Nobody
            && !listing.readers.iter().any(|reader| Readers::Groups.include(reader))
        {
            let mut messages = Lag::default();
            for (partition, stored) in partitions.values() {
                let subscribed = stored_from(service, partition, Start::Subscribed).await?.messages;
                let older = Limit::KeepsNewest(subscribed).excess(stored.messages);
                let cut_off = cut.kept.limit(service, partition, *stored).await?.excess(stored.messages);
                messages.add(min_by_key(older, cut_off, |lag| lag.messages));
            }
            let place = format!("in {topic_text} that are older than its subscriptions");
            tally.note(topic, cut, Loss { place, messages });
        }
        backlogs.retain(|(_, lags)| lags.values().any(|lag| lag.messages > 0));
        if backlogs.is_empty() {
            continue;
        }
        let mut kept = BTreeMap::new();
        for (number, (partition, stored)) in &partitions {
            kept.insert(*number, cut.kept.limit(service, partition, *stored).await?);
        }
        for (place, lags) in backlogs {
            let mut messages = Lag::default();
            for (number, lag) in lags {
                messages.add(kept.get(&number).map_or(lag, |limit| limit.excess(lag)));
            }
            tally.note(topic, cut, Loss { place, messages });
        }
    }
    Ok(tally)
}

async fn stored_from(
    service: &Arc<BrokerService>,
    partition: &TopicName,
    from: Start,
) -> AdminResult<Stored> {
    at_owner(service, partition, Work::Count { from }).await
}

/// The effect of [`Kept`] on the backlogs of one partition.
#[derive(Clone, Copy)]
enum Limit {
    KeepsNewest(Lag),
    DropsOldest(u64),
}

impl Kept {
    async fn limit(
        self,
        service: &Arc<BrokerService>,
        partition: &TopicName,
        stored: Stored,
    ) -> AdminResult<Limit> {
        Ok(match self {
            Kept::Nothing => Limit::KeepsNewest(Lag::default()),
            Kept::From(start) => Limit::KeepsNewest(stored_from(service, partition, start).await?.messages),
            Kept::NewestBytes(bytes) if bytes >= stored.bytes => Limit::DropsOldest(0),
            Kept::NewestBytes(bytes) => {
                let messages =
                    u128::from(stored.messages.messages) * u128::from(bytes) / u128::from(stored.bytes);
                Limit::KeepsNewest(Lag { messages: messages as u64, is_estimate: true })
            }
            Kept::AllButOldest(entries) => Limit::DropsOldest(entries),
        })
    }
}

impl Limit {
    fn excess(self, lag: Lag) -> Lag {
        let (messages, is_estimate) = match self {
            Limit::KeepsNewest(kept) => (lag.messages.saturating_sub(kept.messages), kept.is_estimate),
            // An entry may be a batch.
            Limit::DropsOldest(entries) => (lag.messages.min(entries), lag.messages > entries),
        };
        Lag { messages, is_estimate: messages > 0 && (is_estimate || lag.is_estimate) }
    }
}

impl Tally {
    /// Records a loss in the tally of one topic.
    fn note(&mut self, topic: &TopicName, cut: &Cut, loss: Loss) {
        if loss.messages.messages == 0 {
            return;
        }
        if cut.holds_producers {
            self.held = vec![topic.clone()];
        } else if self.losses.iter().all(|known| known.messages.messages < loss.messages.messages) {
            self.losses = vec![loss];
        }
    }

    fn add(&mut self, topic: Tally) {
        self.losses.extend(topic.losses);
        self.held.extend(topic.held);
        self.stored.add(topic.stored);
        self.has_reader |= topic.has_reader;
        self.uncounted -= 1;
    }

    pub(super) fn is_complete(&self) -> bool {
        self.uncounted == 0
    }

    /// Adds the warnings to a plan. `lead` introduces the number of unread messages.
    pub(super) fn report(mut self, lead: &str, plan: &mut Plan) {
        self.losses.sort_by_key(|loss| Reverse(loss.messages.messages));
        let mut total = Lag::default();
        for loss in &self.losses {
            total.add(loss.messages);
        }
        if total.messages > 0 {
            let named = self.losses.iter().take(EXAMPLES_MAX);
            let mut places = Vec::from_iter(named.map(|loss| format!("{} {}", loss.messages, loss.place)));
            if self.losses.len() > EXAMPLES_MAX {
                places.push(format!("others in {}", topics(self.losses.len() - EXAMPLES_MAX)));
            }
            plan.warnings.push(format!("{lead} {}: {}.", messages(total, "unread"), places.join("; ")));
        }
        if let Some(first) = self.held.iter().min() {
            let held = topics(self.held.len());
            plan.stop_writes(format!(
                "A backlog exceeds the quota in {held}, such as {first}, whose producers then stop."
            ));
        }
        if !self.is_complete() {
            total.is_estimate = true;
            let reason = match &self.failure {
                Some(error) => error.to_string(),
                None => format!("a plan counts at most {TOPICS_MAX} topics, for at most {COUNT_TIMEOUT:?}"),
            };
            plan.warnings
                .push(format!("The messages of {} were not counted: {reason}.", topics(self.uncounted)));
        }
        plan.unread_messages.add(total);
    }
}

/// Returns a phrase such as "12 unread messages".
pub(super) fn messages(number: Lag, adjective: &str) -> String {
    format!("{number} {adjective} {}", if number.messages == 1 { "message" } else { "messages" })
}

pub(super) fn topics(number: usize) -> String {
    format!("{} {}", count(number as u64), if number == 1 { "topic" } else { "topics" })
}
