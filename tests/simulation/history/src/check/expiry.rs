//! Checks that TTLs, retention and compaction remove messages on time.

use std::time::Duration;

use super::model::Delivery;
use super::{Model, Verdict};
use crate::{Change, Compaction, Message, Retention, Rule, Source, Violation};

/// The time that a healthy cluster may take to apply retention or compaction once it is due.
const CLEANUP_DELAY_MAX: Duration = Duration::from_secs(60);

/// A session that was already open may still have the message on its way, so only later sessions count.
pub(super) fn expired_messages_are_gone(model: &Model<'_>) -> Verdict {
    let healed = model.healed();
    for delivery in model.deliveries() {
        let Delivery { at, session, reader, message, .. } = delivery;
        let gone = match (reader.source, healed) {
            (Source::Subscription, _) => end_of_ttl(model, &delivery),
            (Source::Offsets, Some(healed)) if session.opened > healed + CLEANUP_DELAY_MAX => {
                cleanup_due(model, message).map(|due| due + CLEANUP_DELAY_MAX)
            }
            _ => None,
        };
        if let Some(gone) = gone.filter(|gone| session.opened > *gone + model.clock_error())
            && !model.may_be_deleted(message, at)
        {
            let details = format!("{session:?} received {message:?}, which had to be gone at {gone:?}");
            return Err(Violation::new(Rule::ExpiredIsGone, &[message], details));
        }
    }
    Ok(())
}

/// Creating or moving a subscription gives old messages a new lifetime, so such subscriptions are not checked.
fn end_of_ttl(model: &Model<'_>, delivery: &Delivery<'_>) -> Option<Duration> {
    let end = model.stored_by(delivery.message)? + model.topic(delivery.reader.topic).message_ttl?;
    let renews = |change: &Change| match *change {
        Change::Rewind { reader, .. } => reader == delivery.session.reader,
        Change::Delete { topic, .. } => topic == delivery.reader.topic,
        _ => false,
    };
    (!model.may_change(Duration::ZERO, delivery.at, renews)).then_some(end)
}

/// Returns the time at which the message's retention ends, or at which a compaction must replace it.
fn cleanup_due(model: &Model<'_>, message: Message) -> Option<Duration> {
    let topic = model.topic(model.producer(message).topic);
    let stored = model.stored_by(message)?;
    let expired = match topic.retention {
        Retention::Time(time) => Some(stored + time),
        Retention::Unlimited | Retention::AtLeast(_) | Retention::Bytes(..) | Retention::UntilConsumed(_) => {
            None
        }
    };
    let replaced = match topic.compaction {
        Compaction::ReplacesLog { lag_max } => {
            let newer = model.with_same_key(message).filter(|(other, _)| model.precedes(message, *other));
            newer.filter_map(|(_, lifetime)| lifetime.receipt).map(|receipt| receipt.at + lag_max).min()
        }
        Compaction::Never | Compaction::KeepsLog => None,
    };
    expired.into_iter().chain(replaced).min()
}
