//! Checks that every reader got every stored message that no policy had removed.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::time::Duration;

use super::{Model, Verdict, storage};
use crate::{
    Change, ClientId, Compaction, Duplicates, Event, Limit, Message, Order, Position, Retention, Rule,
    Session, Source, Violation,
};
use crate::{Entry, TopicId};

/// The messages that a reader has received and acknowledged so far.
#[derive(Default)]
struct Progress {
    last_acks: BTreeMap<Message, Duration>,
    last_sessions: BTreeMap<Message, Session>,
    /// The positions in each partition that were higher than all before, with the times of their deliveries.
    advances: BTreeMap<u32, Vec<(Position, Duration)>>,
}

pub(super) fn nothing_is_lost(model: &Model<'_>) -> Verdict {
    let mut places: BTreeMap<Message, BTreeSet<(u32, Position)>> = BTreeMap::new();
    for sighting in storage::sightings(model) {
        places.entry(sighting.message).or_default().insert((sighting.partition, sighting.position));
    }
    let mut readers: BTreeMap<ClientId, Progress> = BTreeMap::new();
    for (at, event) in model.history {
        match *event {
            Event::Acked { session: Session { reader, .. }, message }
            | Event::DeadLettered { subscription: reader, message } => {
                readers.entry(reader).or_default().last_acks.insert(message, *at);
            }
            Event::Delivered { session, message, position, .. } => {
                let progress = readers.entry(session.reader).or_default();
                progress.last_sessions.insert(message, session);
                let advances = progress.advances.entry(session.partition).or_default();
                if advances.last().is_none_or(|(highest, _)| *highest < position) {
                    advances.push((position, *at));
                }
            }
            Event::Drained { reader, holding } => {
                let progress = readers.entry(reader).or_default();
                let drained = Drained { model, reader, progress, places: &places, at: *at, holding };
                if let Some(message) =
                    model.messages.keys().copied().find(|message| drained.is_lost(*message))
                {
                    let details =
                        format!("reader {reader} has no backlog, but it has not acknowledged {message:?}");
                    // Without a confirmation, only the delivery of another of its messages shows the commit.
                    let is_torn = model.transactions.fate_of(message).is_some_and(|fate| !fate.is_confirmed);
                    let rule = if is_torn { Rule::TransactionIsAtomic } else { Rule::NothingLost };
                    return Err(Violation::new(rule, &[message], details));
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// A reader at a time at which it has nothing left to receive.
struct Drained<'a> {
    model: &'a Model<'a>,
    reader: ClientId,
    progress: &'a Progress,
    places: &'a BTreeMap<Message, BTreeSet<(u32, Position)>>,
    at: Duration,
    holding: Option<Session>,
}

impl Drained<'_> {
    fn is_lost(&self, message: Message) -> bool {
        let Self { model, reader, progress, .. } = *self;
        let Some(receipt) = model.messages[&message].receipt.filter(|receipt| receipt.at <= self.at) else {
            return false;
        };
        let is_held = self.holding.is_some() && progress.last_sessions.get(&message) == self.holding.as_ref();
        if model.producer(message).topic != model.workload.readers[&reader].topic || is_held {
            return false;
        }
        let last_ack = progress.last_acks.get(&message).copied();
        let is_acked = last_ack.is_some() && last_ack >= self.last_rewind(receipt.partition);
        !is_acked
            && !may_be_removed(model, reader, message, self.missed_at(message))
            && !self.is_compacted_away(message)
    }

    /// Returns the start of the last rewind after which the reader must receive the whole partition again.
    fn last_rewind(&self, partition: u32) -> Option<Duration> {
        let topic = self.model.topic(self.model.workload.readers[&self.reader].topic);
        if topic.retention != Retention::Unlimited
            || matches!(topic.compaction, Compaction::ReplacesLog { .. })
        {
            return None;
        }
        let rewinds = self.model.windows(|change| {
            matches!(*change, Change::Rewind { reader, partition: only }
                if reader == self.reader && only.is_none_or(|only| only == partition))
        });
        rewinds
            .filter(|rewind| rewind.confirmed.is_some_and(|at| at <= self.at))
            .map(|rewind| rewind.began)
            .max()
    }

    /// Returns the time by which the message must have been removed. A reader that receives a partition in order has
    /// missed a message as soon as it receives a later one.
    fn missed_at(&self, message: Message) -> Duration {
        let is_ordered =
            matches!(self.model.workload.readers[&self.reader].order, Order::Partition | Order::Segments);
        if !is_ordered || self.progress.last_sessions.contains_key(&message) {
            return self.at;
        }
        let passed = |(partition, position): &(u32, Position)| {
            let advances = self.progress.advances.get(partition)?;
            let (later, at) = advances.get(advances.partition_point(|(highest, _)| highest <= position))?;
            (discriminant(later) == discriminant(position)).then_some(*at)
        };
        // An offset of a deleted topic says nothing about the next topic of that name.
        let sent = self.model.messages[&message].sent;
        let times = self.places.get(&message).into_iter().flatten().filter_map(passed);
        times.filter(|at| *at >= sent).min().unwrap_or(self.at)
    }

    /// Returns whether a newer value that the reader received, or a tombstone, can have replaced the message.
    fn is_compacted_away(&self, message: Message) -> bool {
        let reader = self.model.workload.readers[&self.reader];
        let reads_compacted = match (reader.source, self.model.topic(reader.topic).compaction) {
            (Source::Subscription, _) | (_, Compaction::Never) | (Source::Log, Compaction::KeepsLog) => false,
            (Source::Log, Compaction::ReplacesLog { .. }) => return true,
            (Source::CompactedLog | Source::Offsets, _) => true,
        };
        reads_compacted
            && self.model.with_same_key(message).any(|(other, lifetime)| {
                (lifetime.is_tombstone || self.progress.last_acks.contains_key(&other))
                    && !self.model.precedes(other, message)
            })
    }
}

/// Returns whether a policy or a request can have removed the message for this reader by `time`.
pub(super) fn may_be_removed(
    model: &Model<'_>,
    reader_id: ClientId,
    message: Message,
    time: Duration,
) -> bool {
    let reader = model.workload.readers[&reader_id];
    let topic = model.topic(reader.topic);
    let sent = model.messages[&message].sent;
    let lifetime = match (reader.source, topic.retention) {
        (Source::Subscription, _) => topic.message_ttl,
        (_, Retention::UntilConsumed(_))
            if may_be_consumed(model, reader.topic, message, time)
                && !is_held_for_group(model, reader_id, message, time) =>
        {
            return true;
        }
        (_, Retention::Time(time) | Retention::AtLeast(time) | Retention::UntilConsumed(time)) => Some(time),
        (_, Retention::Bytes(limit, _)) if bytes_max(model, reader.topic, sent, time) >= limit => {
            return true;
        }
        (_, Retention::Bytes(_, time)) => time,
        (_, Retention::Unlimited) => None,
    };
    let evicts = |change: &Change| match *change {
        Change::Evict { topic, .. } if topic != reader.topic => false,
        // An eviction estimates its end from the mean size of a ledger's entries, so the older messages count too.
        Change::Evict { limit: Limit::Bytes(limit), .. } => {
            bytes_max(model, reader.topic, Duration::ZERO, time) >= limit
        }
        Change::Evict { limit: Limit::Age(age), .. } => sent + age <= time + model.clock_error(),
        _ => false,
    };
    let partition = model.producer(message).partition.unwrap_or_default();
    let removals = [
        Change::Skip { reader: reader_id },
        Change::Purge { topic: reader.topic },
        Change::DeleteRecords { topic: reader.topic, partition },
    ];
    topic.is_non_persistent
        || model.options(reader_id).unselected == Some(message.producer)
        || lifetime.is_some_and(|lifetime| sent + lifetime <= time + model.clock_error())
        || model.may_change(sent, time, |change| removals.contains(change) || evicts(change))
        || model.may_be_deleted(message, time)
}

/// Returns the most bytes that a topic can have stored between two times.
fn bytes_max(model: &Model<'_>, topic: TopicId, from: Duration, to: Duration) -> u64 {
    /// The most that a key, metadata, a stamp and a transaction's marker add to a message.
    const OVERHEAD_BYTES: u64 = 400;
    /// The shortest time between two stored copies of a message that its producer resends.
    const RESEND_INTERVAL_MS: u64 = 200;
    let mut total = 0;
    for (message, lifetime) in &model.messages {
        let producer = model.producer(*message);
        let receipt = lifetime.receipt.filter(|_| producer.duplicates != Duplicates::AnyTime);
        let last_copy = receipt.map_or(to, |receipt| receipt.at.min(to));
        if producer.topic != topic || lifetime.sent > to || last_copy < from {
            continue;
        }
        let sending = lifetime.receipt.map_or(to, |receipt| receipt.at).saturating_sub(lifetime.sent);
        let copies = match producer.duplicates {
            Duplicates::Never => 1,
            // The application may send it once more after its receipt.
            Duplicates::AnyTime => 2 + sending.as_millis() as u64 / RESEND_INTERVAL_MS,
            _ => 1 + sending.as_millis() as u64 / RESEND_INTERVAL_MS,
        };
        total += copies * (lifetime.bytes + OVERHEAD_BYTES);
    }
    total
}

/// Returns whether a subscription can have received the message by `time`, or a policy or a request has removed it for one.
fn may_be_consumed(model: &Model<'_>, topic: TopicId, message: Message, time: Duration) -> bool {
    let is_subscription = |reader: ClientId| {
        model
            .workload
            .readers
            .get(&reader)
            .is_some_and(|reader| reader.topic == topic && reader.source == Source::Subscription)
    };
    let has_left_subscription = |(at, event): &Entry| {
        let (reader, received) = match *event {
            Event::Delivered { session, message, .. } => (session.reader, message),
            // A queue makes a dead letter of an expired message without delivering it.
            Event::DeadLettered { subscription, message } => (subscription, message),
            _ => return false,
        };
        received == message && *at <= time && is_subscription(reader)
    };
    let expires_at = model.topic(topic).message_ttl.map(|ttl| model.messages[&message].sent + ttl);
    expires_at.is_some_and(|at| at <= time + model.clock_error())
        || model.history.iter().any(has_left_subscription)
        || model
            .workload
            .readers
            .keys()
            .any(|reader| is_subscription(*reader) && may_be_removed(model, *reader, message, time))
}

/// Returns whether the reader is a Kafka group that had committed before the message was sent, and still has that offset.
fn is_held_for_group(model: &Model<'_>, reader: ClientId, message: Message, time: Duration) -> bool {
    const OFFSET_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);
    let own = model.workload.readers[&reader].topic;
    let is_deletion = |change: &Change| matches!(*change, Change::Delete { topic, .. } | Change::Reconfigure { topic } if topic == own);
    model.history.iter().any(|(at, event)| {
        matches!(*event, Event::Registered { reader: group, began } if group == reader
            && *at <= model.messages[&message].sent
            && time + model.clock_error() < began + OFFSET_RETENTION
            && !model.may_change(began, time, is_deletion))
    })
}
