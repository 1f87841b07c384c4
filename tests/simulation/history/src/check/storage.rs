//! Checks of what a topic stores.

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::time::Duration;

use super::model::Delivery;
use super::{Model, Verdict};
use crate::{Change, Duplicates, Event, Message, Position, Rule, Session, Source, TopicId, Violation};

pub(super) fn nothing_is_invented(model: &Model<'_>) -> Verdict {
    for (at, event) in model.history {
        let (reader, message, partition) = match *event {
            Event::Delivered { session, message, .. } => (session.reader, message, Some(session.partition)),
            Event::DeadLettered { subscription, message } => (subscription, message, None),
            _ => continue,
        };
        let is_destination = || {
            let producer = model.producer(message);
            producer.topic == model.workload.readers[&reader].topic
                && producer.partition.zip(partition).is_none_or(|(sent_to, read)| sent_to == read)
        };
        if !model.messages.get(&message).is_some_and(|lifetime| lifetime.sent <= *at && is_destination()) {
            let details =
                format!("reader {reader} received {message:?}, which was not sent to its partition");
            return Err(Violation::new(Rule::NothingInvented, &[message], details));
        }
    }
    Ok(())
}

/// One report of where a message is stored.
pub(super) struct Sighting {
    at: Duration,
    pub(super) message: Message,
    pub(super) partition: u32,
    pub(super) position: Position,
    is_receipt: bool,
}

/// Returns all sightings in persistent topics of the messages that no deletion has touched.
pub(super) fn sightings<'a>(model: &'a Model<'_>) -> impl Iterator<Item = Sighting> + 'a {
    let all = model.history.iter().filter_map(|(at, event)| match *event {
        Event::Stored { message, partition, position } => {
            Some(Sighting { at: *at, message, partition, position: position?, is_receipt: true })
        }
        Event::Delivered { session, message, position, .. } if position != Position::Unknown => {
            Some(Sighting { at: *at, message, partition: session.partition, position, is_receipt: false })
        }
        _ => None,
    });
    all.filter(|Sighting { at, message, .. }| {
        !model.topic(model.producer(*message).topic).is_non_persistent && !model.may_be_deleted(*message, *at)
    })
}

pub(super) fn positions_are_stable(model: &Model<'_>) -> Verdict {
    let mut messages = BTreeMap::new();
    for Sighting { message, partition, position, .. } in sightings(model) {
        let log = (model.producer(message).topic, model.incarnation(message), partition);
        let first = *messages.entry((log, position)).or_insert(message);
        if first != message {
            let details = format!("{position:?} referred to {first:?} and later to {message:?}");
            return Err(Violation::new(Rule::PositionIsStable, &[first, message], details));
        }
    }
    Ok(())
}

/// During faults, a former owner of the partition may still answer, and brokers may disagree on what has expired. Only
/// the sessions that were opened on a healed cluster must therefore see the highest bounds so far.
pub(super) fn offsets_advance(model: &Model<'_>) -> Verdict {
    let Some(healed) = model.healed() else { return Ok(()) };
    type Observation = (Session, Duration, [i64; 2]);
    let mut seen: BTreeMap<(TopicId, u32), Vec<Observation>> = BTreeMap::new();
    for (at, event) in model.history {
        let Event::Bounds { session, start, end } = *event else { continue };
        let own = model.workload.readers[&session.reader].topic;
        let earlier = seen.entry((own, session.partition)).or_default();
        let is_deletion = |change: &Change| matches!(*change, Change::Delete { topic, .. } if topic == own);
        let higher = earlier.iter().find(|(other, other_at, bounds)| {
            session.opened > healed.max(*other_at)
                && (bounds[0] > start || bounds[1] > end)
                && !model.may_change(other.opened, *at, is_deletion)
        });
        if let Some((_, other_at, [old_start, old_end])) = higher {
            let details = format!(
                "{session:?} saw the offsets {start}..{end}, but they were {old_start}..{old_end} at {other_at:?}"
            );
            return Err(Violation::new(Rule::OffsetsAdvance, &[], details));
        }
        earlier.push((session, *at, [start, end]));
    }
    Ok(())
}

/// Returns which duplicates of the message can exist.
fn duplicates(model: &Model<'_>, message: Message) -> Duplicates {
    let time = model.stored_by(message).unwrap_or(Duration::MAX);
    let producer = model.producer(message);
    let suspension = Change::SuspendDeduplication { topic: producer.topic };
    match producer.duplicates {
        Duplicates::Never
            if model.may_change(model.messages[&message].sent, time, |change| *change == suspension) =>
        {
            Duplicates::UntilReceipt
        }
        Duplicates::OnNewTopic
            if model.may_change(model.messages[&message].sent, time, |change| {
                matches!(*change, Change::Purge { topic } | Change::Evict { topic, .. } if topic == producer.topic)
            }) =>
        {
            Duplicates::AnyTime
        }
        other => other,
    }
}

/// Returns whether a Kafka producer sent the message before a recreated topic had confirmed any of its batches.
///
/// As in Apache Kafka, a partition accepts any first sequence. A batch can therefore overtake one that failed while the
/// topic was missing, and the producer then resends both under a new identity.
fn may_overtake(model: &Model<'_>, message: Message, time: Duration) -> bool {
    let producer = model.producer(message);
    let is_deletion =
        |change: &Change| matches!(*change, Change::Delete { topic, .. } if topic == producer.topic);
    if producer.duplicates != Duplicates::OnNewTopic || !model.may_change(Duration::ZERO, time, is_deletion) {
        return false;
    }
    let mut earlier = model.messages.range(Message { number: 0, ..message }..message);
    let first_in_new_topic = earlier.find(|(earlier, _)| !model.may_be_deleted(**earlier, time));
    let confirmed = first_in_new_topic.and_then(|(_, lifetime)| lifetime.receipt);
    confirmed.is_none_or(|confirmed| model.messages[&message].sent <= confirmed.at)
}

/// Compares one position of each message in each partition: its only one, its first one or the one in its receipt.
pub(super) fn messages_are_stored_once_and_in_order(model: &Model<'_>) -> Verdict {
    let mut positions: BTreeMap<(bool, u32, Message), Position> = BTreeMap::new();
    for Sighting { at, message, partition, position, is_receipt } in sightings(model) {
        let duplicates = duplicates(model, message);
        let is_any_copy = matches!(duplicates, Duplicates::UntilReceipt | Duplicates::AnyTime) && !is_receipt;
        if is_any_copy || may_overtake(model, message, at) {
            continue;
        }
        let is_offset = matches!(position, Position::Offset(_));
        let known = positions.entry((is_offset, partition, message)).or_insert(position);
        if duplicates == Duplicates::InOrder {
            *known = position.min(*known);
        } else if *known != position {
            let details = format!("{message:?} is stored at {known:?} and at {position:?}");
            return Err(Violation::new(Rule::StoredOnce, &[message], details));
        }
    }
    for (((_, one, earlier), first), ((_, other, later), second)) in
        positions.iter().zip(positions.iter().skip(1))
    {
        let is_same_log = one == other
            && discriminant(first) == discriminant(second)
            && model.incarnation(*earlier) == model.incarnation(*later);
        if earlier.producer == later.producer && is_same_log && first > second {
            let details = format!("{earlier:?} is stored at {first:?}, after {later:?} at {second:?}");
            return Err(Violation::new(Rule::StoredInOrder, &[*earlier, *later], details));
        }
    }
    Ok(())
}

pub(super) fn deleted_messages_are_gone(model: &Model<'_>) -> Verdict {
    for Delivery { session, reader, message, .. } in model.deliveries() {
        let Some(stored) = model.stored_by(message) else { continue };
        let is_deletion = |change: &Change| match *change {
            Change::Delete { topic, .. } => topic == reader.topic,
            Change::DeleteRecords { topic, partition } => {
                reader.source == Source::Offsets && (topic, partition) == (reader.topic, session.partition)
            }
            _ => false,
        };
        if model.windows(is_deletion).any(|deletion| {
            stored < deletion.began && deletion.confirmed.is_some_and(|at| at < session.opened)
        }) {
            let details = format!("{session:?} received {message:?} after it was deleted");
            return Err(Violation::new(Rule::DeletedIsGone, &[message], details));
        }
    }
    Ok(())
}
