//! Checks of what a topic stores.

use std::collections::BTreeMap;
use std::mem::discriminant;

use super::{Model, Verdict, Violation};
use crate::history::{Event, Message, Position, Rule, Upheaval};
use crate::plan::{ProducerClient, StepId};

pub(super) fn nothing_is_invented(model: &Model<'_>) -> Verdict {
    for (at, event) in model.history {
        let (reader, message, partition) = match *event {
            Event::Delivered { session, message, .. } => (session.reader, message, Some(session.partition)),
            Event::DeadLettered { subscription, message } => (subscription, message, None),
            _ => continue,
        };
        let was_sent = model.messages.get(&message).is_some_and(|lifetime| lifetime.sent <= *at);
        let is_destination = model.producers.get(&message.producer).is_some_and(|producer| {
            model.readers.get(&reader) == Some(&producer.topic)
                && partition.is_none_or(|index| index == producer.partition)
        });
        if !was_sent || !is_destination {
            let details =
                format!("reader {reader} received {message:?}, which was not sent to its partition");
            return Err(Violation::new(Rule::NothingInvented, &[message], details));
        }
    }
    Ok(())
}

/// One report of where a message is stored.
struct Sighting {
    message: Message,
    position: Position,
    is_receipt: bool,
}

/// Returns all sightings of the messages that no deletion has touched.
fn sightings<'a>(model: &'a Model<'_>) -> impl Iterator<Item = Sighting> + 'a {
    let all = model.history.iter().filter_map(|(_, event)| match *event {
        Event::Stored { message, position } => {
            Some(Sighting { message, position: position?, is_receipt: true })
        }
        Event::Delivered { message, position, .. } => Some(Sighting { message, position, is_receipt: false }),
        _ => None,
    });
    all.filter(|sighting| !model.may_be_deleted(sighting.message))
}

pub(super) fn positions_are_stable(model: &Model<'_>) -> Verdict {
    let mut messages = BTreeMap::new();
    for Sighting { message, position, .. } in sightings(model) {
        let producer = model.producers[&message.producer];
        let first = *messages.entry((producer.topic, producer.partition, position)).or_insert(message);
        if first != message {
            let details = format!("{position:?} referred to {first:?} and later to {message:?}");
            return Err(Violation::new(Rule::PositionIsStable, &[first, message], details));
        }
    }
    Ok(())
}

fn is_deduplicated(model: &Model<'_>, producer: StepId) -> bool {
    let producer = model.producers[&producer];
    match producer.client {
        ProducerClient::Pulsar { .. } => model.plan.topics[producer.topic].deduplication,
        ProducerClient::Kafka { is_idempotent } => is_idempotent,
    }
}

/// Returns whether a Kafka producer sent the message before a recreated topic had confirmed any of its batches.
///
/// As in Apache Kafka, a partition accepts any first sequence. A batch can therefore overtake one that failed while the
/// topic was missing, and the producer then resends both under a new identity.
fn may_overtake(model: &Model<'_>, message: Message) -> bool {
    let producer = model.producers[&message.producer];
    let is_recreated = !model.windows(Upheaval::Deletion(producer.topic)).is_empty();
    if !is_recreated || !matches!(producer.client, ProducerClient::Kafka { .. }) {
        return false;
    }
    let mut earlier = model.messages.range(Message { number: 0, ..message }..message);
    let first_in_new_topic = earlier.find(|(earlier, _)| !model.may_be_deleted(**earlier));
    let confirmed = first_in_new_topic.and_then(|(_, lifetime)| lifetime.stored);
    confirmed.is_none_or(|confirmed| model.messages[&message].sent <= confirmed)
}

/// Without deduplication a resent message has several positions, and only those in receipts must be in order.
pub(super) fn messages_are_stored_once_and_in_order(model: &Model<'_>) -> Verdict {
    let mut positions: BTreeMap<(bool, Message), Position> = BTreeMap::new();
    for Sighting { message, position, is_receipt } in sightings(model) {
        if (!is_receipt && !is_deduplicated(model, message.producer)) || may_overtake(model, message) {
            continue;
        }
        let is_offset = matches!(position, Position::Offset(_));
        let first = *positions.entry((is_offset, message)).or_insert(position);
        if first != position {
            let details = format!("{message:?} is stored at {first:?} and at {position:?}");
            return Err(Violation::new(Rule::StoredOnce, &[message], details));
        }
    }
    for (((_, earlier), first), ((_, later), second)) in positions.iter().zip(positions.iter().skip(1)) {
        if earlier.producer == later.producer && discriminant(first) == discriminant(second) && first > second
        {
            let details = format!("{earlier:?} is stored at {first:?}, after {later:?} at {second:?}");
            return Err(Violation::new(Rule::StoredInOrder, &[*earlier, *later], details));
        }
    }
    Ok(())
}

pub(super) fn deleted_messages_are_gone(model: &Model<'_>) -> Verdict {
    let tenants_deleted =
        model.history.iter().find(|(_, event)| *event == Event::TenantsDeleted).map(|(at, _)| *at);
    for (_, event) in model.history {
        let Event::Delivered { session, message, .. } = *event else { continue };
        let Some(stored) = model.messages[&message].stored else { continue };
        let deletions = model.windows(Upheaval::Deletion(session.topic));
        let is_deleted =
            deletions.iter().any(|deletion| stored < deletion.began && deletion.confirmed < session.opened);
        if is_deleted || tenants_deleted.is_some_and(|at| at < session.opened) {
            let details = format!("{session:?} received {message:?} after its topic was deleted");
            return Err(Violation::new(Rule::DeletedIsGone, &[message], details));
        }
    }
    Ok(())
}
