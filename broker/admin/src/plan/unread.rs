//! Counts the unread messages that a change takes from the readers of some topics, within a deadline.

use std::cmp::{Reverse, max_by_key};
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::access::{Caller, Permission, Scope};
use magnetar_common::text::count;
use magnetar_common::topic_name::{Domain, Form, TopicName};

use super::Plan;
use super::listed::{Listed, STORED_MAX};
use crate::http::error::{AdminError, AdminResult};
use crate::http::targets;
use crate::readers::{self, Lag, Reader, ReaderKind, Start, Stored, Wanted, Work, at_owner};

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
    /// The place in each partition from which the readers keep their messages.
    pub(super) kept: Start,
    /// Whether the broker holds the producers instead of deleting what exceeds the limit.
    pub(super) holds_producers: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Readers {
    /// Every reader. In a topic without one, all stored messages are unread.
    All,
    /// The future readers of the messages that are older than every subscription, in a topic without groups.
    Nobody,
    OfKind(ReaderKind),
    /// Every reader that has a cursor, which excludes Kafka's groups.
    Cursors,
    IdleSubscriptions,
    /// The reader with a cursor that has this name.
    Cursor(String),
}

impl Cut {
    pub(super) fn deleting(readers: Readers, kept: Start) -> Cut {
        Cut { readers, kept, holds_producers: false }
    }
}

impl Readers {
    fn include(&self, reader: &Reader) -> bool {
        let has_cursor = reader.kind != ReaderKind::KafkaGroup;
        match self {
            Readers::All => true,
            Readers::Nobody => false,
            Readers::OfKind(kind) => reader.kind == *kind,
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
    lockouts: Vec<String>,
    pub(super) stored: Stored,
    /// Whether any cut has applied to a reader.
    pub(super) has_reader: bool,
    uncounted: usize,
    /// Whether there are further topics, which were not even listed.
    has_more: bool,
    failure: Option<AdminError>,
}

struct Loss {
    place: String,
    messages: Lag,
}

/// Returns the topics that store the messages of one name, or 404.
pub(super) async fn parts_of(node: &Node, topic: &TopicName) -> AdminResult<Vec<TopicName>> {
    if topic.domain() == Domain::NonPersistent {
        return Ok(Vec::new());
    }
    // A scalable topic shares its policies with its regular name, and a migrated one keeps its former partitions.
    if topic.form() != Form::Segment && topic.partition().is_none() && is_scalable(node, topic).await? {
        let mut parts = node.store.stored_topics(topic.namespace()).await?;
        parts.retain(|stored| stored.whole() == topic.whole());
        return Ok(parts);
    }
    if node.store.topic_exists(topic).await? || node.store.partitions(topic).await?.is_some() {
        return Ok(vec![topic.clone()]);
    }
    // A partition that was never used is empty.
    if topic.partition().is_some() && node.store.partitions(&topic.without_partition()).await?.is_some() {
        return Ok(Vec::new());
    }
    Err(AdminError::not_found(format!("topic {topic}")))
}

async fn is_scalable(node: &Node, topic: &TopicName) -> AdminResult<bool> {
    Ok(node.store.scalable(&topic.scalable()).await?.is_some())
}

/// Applies the same cuts to all topics.
pub(super) async fn count_alike(
    service: &Arc<BrokerService>,
    caller: &Caller,
    topics: impl Into<Listed>,
    cuts: &[Cut],
) -> Tally {
    count_each(service, caller, topics, |_| async { Ok((cuts.to_vec(), None)) }).await
}

/// `cuts_of` returns a topic's cuts, and a warning if the change locks some of its clients out.
pub(super) async fn count_each<F: Future<Output = AdminResult<(Vec<Cut>, Option<String>)>>>(
    service: &Arc<BrokerService>,
    caller: &Caller,
    topics: impl Into<Listed>,
    cuts_of: impl Fn(TopicName) -> F,
) -> Tally {
    let Listed { topics, has_more } = topics.into();
    let mut tally = Tally { uncounted: topics.len(), has_more, ..Tally::default() };
    let counts = stream::iter(topics).take(TOPICS_MAX).map(|topic| {
        let cuts = cuts_of(topic.clone());
        async move {
            let (cuts, lockout) = cuts.await?;
            let tally = count_topic(service, caller, &topic, &cuts).await?;
            Ok(Tally { lockouts: Vec::from_iter(lockout), ..tally })
        }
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

    let has_groups = listing
        .readers
        .iter()
        .any(|reader| !matches!(reader.kind, ReaderKind::Subscription | ReaderKind::Queue));
    for cut in cuts {
        let mut readers = Vec::from_iter(listing.readers.iter().filter(|reader| cut.readers.include(reader)));
        tally.has_reader |= !readers.is_empty();
        readers.retain(|reader| reader.lag != Lag::default());
        for (reader, messages) in readers.iter().zip(losses(service, &partitions, &readers, cut.kept).await?)
        {
            let kind = reader.kind.name();
            // A queue's subscription does not have the queue's name.
            let place = if reader.kind == ReaderKind::Queue {
                format!("of the {kind} in {topic_text}")
            } else {
                format!("of the {kind} {:?} in {topic_text}", reader.name)
            };
            tally.note(topic, cut, Loss { place, messages });
        }
        let is_unread = listing.readers.is_empty() && cut.readers == Readers::All;
        if is_unread || (cut.readers == Readers::Nobody && !has_groups) {
            let mut messages = Lag::default();
            for (partition, stored) in partitions.values() {
                let mut kept = kept_of(service, partition, cut.kept).await?;
                if !listing.readers.is_empty() {
                    let subscribed = stored_from(service, partition, Start::Subscribed).await?.messages;
                    kept = max_by_key(kept, subscribed, |lag| lag.messages);
                }
                messages.add(stored.messages.beyond(kept));
            }
            let place = if listing.readers.is_empty() {
                format!("in {topic_text}, which has no reader")
            } else {
                format!("in {topic_text} that are older than its subscriptions")
            };
            tally.note(topic, cut, Loss { place, messages });
        }
    }
    Ok(tally)
}

/// Returns how many unread messages each reader has before the place that a change keeps.
async fn losses(
    service: &Arc<BrokerService>,
    partitions: &BTreeMap<u32, (TopicName, Stored)>,
    readers: &[&Reader],
    kept: Start,
) -> AdminResult<Vec<Lag>> {
    if kept == Start::End {
        let loss = |reader: &&Reader| {
            if reader.kind != ReaderKind::KafkaGroup {
                return reader.lag;
            }
            let mut loss = Lag::default();
            for of in &reader.partitions {
                loss.add(partitions.get(&of.partition).map_or(of.lag, |(_, stored)| stored.at_most(of.lag)));
            }
            loss
        };
        return Ok(Vec::from_iter(readers.iter().map(loss)));
    }
    let (groups, with_cursor): (Vec<&Reader>, Vec<_>) =
        readers.iter().partition(|reader| reader.kind == ReaderKind::KafkaGroup);
    let subscriptions = Vec::from_iter(with_cursor.iter().map(|reader| reader.name.clone()));
    let mut losses = vec![Lag::default(); readers.len()];
    for (number, (partition, stored)) in partitions {
        let mut backlogs = BTreeMap::<String, Lag>::new();
        if !subscriptions.is_empty() {
            let work = Work::CountBacklogs { subscriptions: subscriptions.clone(), before: kept };
            backlogs = at_owner(service, partition, work).await?;
        }
        let newest =
            if groups.is_empty() { Lag::default() } else { kept_of(service, partition, kept).await? };
        for (reader, loss) in readers.iter().zip(&mut losses) {
            let lost = if reader.kind == ReaderKind::KafkaGroup {
                reader
                    .partitions
                    .iter()
                    .find(|of| of.partition == *number)
                    .map(|of| stored.at_most(of.lag).beyond(newest))
            } else {
                backlogs.get(&reader.name).copied()
            };
            loss.add(lost.unwrap_or_default());
        }
    }
    Ok(losses)
}

async fn kept_of(service: &Arc<BrokerService>, partition: &TopicName, kept: Start) -> AdminResult<Lag> {
    if kept == Start::End {
        Ok(Lag::default())
    } else {
        Ok(stored_from(service, partition, kept).await?.messages)
    }
}

async fn stored_from(
    service: &Arc<BrokerService>,
    partition: &TopicName,
    from: Start,
) -> AdminResult<Stored> {
    at_owner(service, partition, Work::Count { from }).await
}

impl Tally {
    /// Records a loss in the tally of one topic.
    fn note(&mut self, topic: &TopicName, cut: &Cut, loss: Loss) {
        if loss.messages == Lag::default() {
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
        self.lockouts.extend(topic.lockouts);
        self.stored.add(topic.stored);
        self.has_reader |= topic.has_reader;
        self.uncounted -= 1;
    }

    pub(super) fn is_complete(&self) -> bool {
        self.uncounted == 0 && !self.has_more
    }

    /// Reports messages that the plan may have counted already, so the larger count stands.
    pub(super) fn report_overlapping(self, lead: &str, plan: &mut Plan) {
        let earlier = std::mem::take(&mut plan.unread_messages);
        self.report(lead, plan);
        plan.unread_messages.messages = plan.unread_messages.messages.max(earlier.messages);
        plan.unread_messages.is_incomplete |= earlier.is_incomplete;
    }

    /// Adds the warnings to a plan. `lead` introduces the number of unread messages.
    pub(super) fn report(mut self, lead: &str, plan: &mut Plan) {
        self.losses.sort_by_key(|loss| Reverse(loss.messages.messages));
        let mut total = Lag::default();
        for loss in &self.losses {
            total.add(loss.messages);
        }
        if total != Lag::default() {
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
        self.lockouts.sort_unstable();
        plan.needs_consent |= !self.lockouts.is_empty();
        plan.warnings.extend(self.lockouts.iter().take(EXAMPLES_MAX).cloned());
        total.is_incomplete |= !self.is_complete();
        if self.has_more {
            let listed = count(STORED_MAX as u64);
            plan.warnings
                .push(format!("The topics and partitions beyond the first {listed} were not checked."));
        }
        if self.uncounted > 0 {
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
    if number == Lag::UNKNOWN {
        return format!("an unknown number of {adjective} messages");
    }
    format!("{number} {adjective} {}", if number.messages == 1 { "message" } else { "messages" })
}

pub(super) fn topics(number: usize) -> String {
    format!("{} {}", count(number as u64), if number == 1 { "topic" } else { "topics" })
}
