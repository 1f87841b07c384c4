//! Checks of when and in which order readers receive messages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::model::Delivery;
use super::{Model, Verdict, loss};
use crate::{ClientId, Event, Message, Order, Position, Rule, Session, Violation};

/// Pulsar lets a delayed message arrive one tick of its timer early.
const DELAY_TICK: Duration = Duration::from_secs(1);

/// A session that was already open may still have the message on its way, so only later sessions count.
pub(super) fn confirmed_acks_are_durable(model: &Model<'_>) -> Verdict {
    let mut confirmations: BTreeMap<(ClientId, Position), Vec<(Duration, Duration)>> = BTreeMap::new();
    for (at, event) in model.history {
        if let Event::AckConfirmed { session, position, sent, .. } = *event {
            confirmations.entry((session.reader, position)).or_default().push((sent, *at));
        }
    }
    for Delivery { at, session, message, position, .. } in model.deliveries() {
        let mut acks = confirmations.get(&(session.reader, position)).into_iter().flatten();
        if acks.any(|(sent, confirmed)| {
            *confirmed < session.opened && !model.may_rewind(session.reader, *sent, at)
        }) {
            let details = format!("{session:?} received {message:?} after its acknowledgement was confirmed");
            return Err(Violation::new(Rule::AckIsDurable, &[message], details));
        }
    }
    Ok(())
}

/// Requires that the messages which are new to a session arrive in stored order.
pub(super) fn sessions_receive_in_order(model: &Model<'_>) -> Verdict {
    let mut seen: BTreeSet<(Session, Position)> = BTreeSet::new();
    let mut newest: BTreeMap<(Session, usize, &str), (Position, Message)> = BTreeMap::new();
    for Delivery { at, session, reader, message, position, entry_key } in model.deliveries() {
        let lane = match reader.order {
            Order::None => continue,
            Order::Key if model.messages[&message].not_before.is_some() => continue,
            Order::Key => entry_key,
            Order::Partition | Order::Segments => "",
        };
        // A Kafka consumer's connection can outlive the topic.
        if model.may_be_deleted(message, at) || !seen.insert((session, position)) {
            continue;
        }
        if let Some((later, other)) =
            newest.insert((session, model.incarnation(message), lane), (position, message))
            && later > position
        {
            let details =
                format!("{session:?} received {message:?} at {position:?} after {other:?} at {later:?}");
            return Err(Violation::new(Rule::DeliveredInOrder, &[message, other], details));
        }
    }
    Ok(())
}

/// Requires that stream consumers have acknowledged a producer's messages in earlier segments before they receive one
/// from a later segment. All keys of such a producer have the same hash, and a child has a higher id than its parents.
pub(super) fn parents_are_drained_first(model: &Model<'_>) -> Verdict {
    let mut acked: BTreeSet<(ClientId, Message)> = BTreeSet::new();
    let mut entered: BTreeSet<(ClientId, ClientId, u32)> = BTreeSet::new();
    for (at, event) in model.history {
        match *event {
            Event::Acked { session, message } => _ = acked.insert((session.reader, message)),
            Event::Delivered { session, message, .. }
                if model.workload.readers[&session.reader].order == Order::Segments
                    && entered.insert((session.reader, message.producer, session.partition)) =>
            {
                for (&earlier, lifetime) in model.messages.range(Message { number: 0, ..message }..message) {
                    if lifetime.receipt.is_some_and(|receipt| receipt.partition < session.partition)
                        && !acked.contains(&(session.reader, earlier))
                        && !loss::may_be_removed(model, session.reader, earlier, *at)
                    {
                        let details =
                            format!("{session:?} received {message:?} before {earlier:?} was acknowledged");
                        return Err(Violation::new(Rule::DeliveredInOrder, &[message, earlier], details));
                    }
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// Only the subscription types that share messages among consumers delay them.
pub(super) fn delays_are_kept(model: &Model<'_>) -> Verdict {
    for Delivery { at, session, reader, message, .. } in model.deliveries() {
        if matches!(reader.order, Order::None | Order::Key)
            && let Some(not_before) = model.messages[&message].not_before
            && at + model.workload.clock_skew_max + DELAY_TICK < not_before
        {
            let details =
                format!("{session:?} received {message:?} at {at:?}, but it is due at {not_before:?}");
            return Err(Violation::new(Rule::DelayIsKept, &[message], details));
        }
    }
    Ok(())
}
