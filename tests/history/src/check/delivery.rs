//! Checks of what consumers receive.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use magnetar_proto::pulsar::api::command_subscribe::SubType;

use super::{Model, Verdict, Violation};
use crate::history::{Event, Message, Position, Rule, Session, Upheaval};
use crate::plan::{CLOCK_SKEW_MAX, StepId};

/// Pulsar lets a delayed message arrive one tick of its timer early.
const DELAY_TICK: Duration = Duration::from_secs(1);

/// Requires that each reader acknowledged every stored message of its topic, and did so again after a rewind.
pub(super) fn nothing_is_lost(model: &Model<'_>) -> Verdict {
    let mut last_acks: BTreeMap<(StepId, Message), Duration> = BTreeMap::new();
    for (at, event) in model.history {
        match *event {
            Event::Acked { session, message } => last_acks.insert((session.reader, message), *at),
            Event::DeadLettered { subscription, message } => last_acks.insert((subscription, message), *at),
            _ => None,
        };
    }
    let types = subscription_types(model);
    for (&reader, &topic) in &model.readers {
        // A TTL acknowledges messages for Pulsar's subscriptions, and does not affect Kafka's consumers.
        if model.plan.topics[topic].message_ttl.is_some() && types.contains_key(&reader) {
            continue;
        }
        let last_rewind = model.windows(Upheaval::Rewind(reader)).iter().map(|rewind| rewind.began).max();
        for (&message, lifetime) in &model.messages {
            let is_owed = model.producers[&message.producer].topic == topic
                && lifetime.stored.is_some()
                && !model.may_be_deleted(message);
            let last_ack = last_acks.get(&(reader, message)).copied();
            if is_owed && (last_ack.is_none() || last_ack < last_rewind) {
                let details =
                    format!("reader {reader} has no backlog, but it has not acknowledged {message:?}");
                return Err(Violation::new(Rule::NothingLost, &[message], details));
            }
        }
    }
    Ok(())
}

/// A session that was already open may still have the message on its way, so only later sessions count.
pub(super) fn confirmed_acks_are_durable(model: &Model<'_>) -> Verdict {
    let mut confirmed: BTreeMap<(StepId, Position), Duration> = BTreeMap::new();
    for (at, event) in model.history {
        match *event {
            Event::AckConfirmed { session, position, sent, .. }
                if !model.may_follow(Upheaval::Rewind(session.reader), sent) =>
            {
                confirmed.entry((session.reader, position)).or_insert(*at);
            }
            Event::Delivered { session, message, position, .. }
                if confirmed.get(&(session.reader, position)).is_some_and(|at| *at < session.opened) =>
            {
                let details =
                    format!("{session:?} received {message:?} after its acknowledgement was confirmed");
                return Err(Violation::new(Rule::AckIsDurable, &[message], details));
            }
            _ => {}
        }
    }
    Ok(())
}

fn subscription_types(model: &Model<'_>) -> BTreeMap<StepId, SubType> {
    model.plan.subscriptions().map(|(step, subscription)| (step, subscription.kind)).collect()
}

/// Requires that the messages which are new to a session arrive in stored order. A Key_Shared subscription promises
/// this for each key, and a Shared subscription promises nothing.
pub(super) fn consumers_receive_in_order(model: &Model<'_>) -> Verdict {
    let types = subscription_types(model);
    let mut seen: BTreeSet<(Session, Position)> = BTreeSet::new();
    let mut newest: BTreeMap<(Session, &str), (Position, Message)> = BTreeMap::new();
    for (_, event) in model.history {
        let Event::Delivered { session, message, position, ref entry_key } = *event else { continue };
        let lane = match types.get(&session.reader) {
            Some(SubType::Shared) => continue,
            Some(SubType::KeyShared) if model.messages[&message].not_before.is_some() => continue,
            Some(SubType::KeyShared) => entry_key.as_str(),
            _ => "",
        };
        // A Kafka consumer's connection can outlive the topic.
        if model.may_be_deleted(message) || !seen.insert((session, position)) {
            continue;
        }
        if let Some((later, other)) = newest.insert((session, lane), (position, message))
            && later > position
        {
            let details =
                format!("{session:?} received {message:?} at {position:?} after {other:?} at {later:?}");
            return Err(Violation::new(Rule::DeliveredInOrder, &[message, other], details));
        }
    }
    Ok(())
}

pub(super) fn delays_are_kept(model: &Model<'_>) -> Verdict {
    let types = subscription_types(model);
    for (at, event) in model.history {
        let Event::Delivered { session, message, .. } = *event else { continue };
        if matches!(types.get(&session.reader), Some(SubType::Shared | SubType::KeyShared))
            && let Some(not_before) = model.messages[&message].not_before
            && *at + CLOCK_SKEW_MAX + DELAY_TICK < not_before
        {
            let details =
                format!("{session:?} received {message:?} at {at:?}, but it is due at {not_before:?}");
            return Err(Violation::new(Rule::DelayIsKept, &[message], details));
        }
    }
    Ok(())
}

/// A rewind gives old messages a new lifetime, so rewound subscriptions are not checked.
pub(super) fn expired_messages_are_gone(model: &Model<'_>) -> Verdict {
    let types = subscription_types(model);
    for (_, event) in model.history {
        let Event::Delivered { session, message, .. } = *event else { continue };
        if types.contains_key(&session.reader)
            && model.windows(Upheaval::Rewind(session.reader)).is_empty()
            && let Some(ttl) = model.plan.topics[session.topic].message_ttl
            && let Some(stored) = model.messages[&message].stored
            && session.opened > stored + ttl + 2 * CLOCK_SKEW_MAX
        {
            let details = format!("{session:?} received {message:?}, which expired at {:?}", stored + ttl);
            return Err(Violation::new(Rule::ExpiredIsGone, &[message], details));
        }
    }
    Ok(())
}
