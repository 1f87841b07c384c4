//! Serves the requests on a subscription whose consumers are not connected to the topic, because they read by index.

use std::cmp::Ordering;

use magnetar_proto_base::ids::Position;

use super::durability::AckWaiter;
use super::subscribing::cursor_at;
use super::{Context, Subscriptions};
use crate::dispatch::MessageId;
use crate::error::TopicError;
use crate::request::{Acks, StartPosition};
use crate::state::TopicState;

/// The move that brings a subscription to a position.
pub(crate) enum Way {
    /// All entries up to this one must be acknowledged.
    Forward(Position),
    Back,
    Nowhere,
}

impl Subscriptions {
    /// Records a use of the subscription, and returns its first unacknowledged position if it exists.
    pub(crate) fn use_without_consumer(&mut self, name: &str, state: &TopicState) -> Option<Position> {
        let subscription = self.by_name.get_mut(name)?;
        subscription.note_active(state.now_ms());
        Some(subscription.first_position(state.log.ledgers()))
    }

    pub(crate) fn expired(&self, name: &str, entries: &[(Position, u64)], cx: &Context<'_>) -> Vec<bool> {
        let subscription = self.by_name.get(name).filter(|_| cx.topic.env.policies_validity.holds_at(cx.now));
        let has_expired = |&(position, time_ms): &(Position, u64)| {
            subscription.is_some_and(|found| found.has_expired(position, time_ms, cx))
        };
        entries.iter().map(has_expired).collect()
    }

    pub(crate) fn may_have_delivered(&self, name: &str, message: MessageId) -> bool {
        self.by_name.get(name).is_none_or(|subscription| subscription.may_have_delivered(message))
    }

    pub(crate) fn unacknowledged(
        &self,
        name: &str,
        positions: &[Position],
    ) -> Result<Vec<Option<Vec<u64>>>, TopicError> {
        let cursor = &self.find(name)?.cursor;
        Ok(positions
            .iter()
            .map(|position| {
                (!cursor.is_acked(*position)).then(|| cursor.ack_set_of(*position).unwrap_or_default())
            })
            .collect())
    }

    /// Returns `None` if the subscription does not exist.
    pub(crate) fn way_to(&self, name: &str, target: &StartPosition, state: &TopicState) -> Option<Way> {
        let list = state.log.ledgers();
        let last_acknowledged = |mark| list.previous(list.next_after(mark));
        let current = last_acknowledged(self.by_name.get(name)?.cursor.mark_delete());
        let wanted = last_acknowledged(cursor_at(state, target, None).mark_delete());
        Some(match (wanted.cmp(&current), wanted) {
            (Ordering::Greater, Some(last)) => Way::Forward(last),
            (Ordering::Less, _) => Way::Back,
            _ => Way::Nowhere,
        })
    }

    pub(crate) fn acknowledge_without_consumer(
        &mut self,
        name: &str,
        acks: Acks,
        waiter: AckWaiter,
        cx: &Context<'_>,
    ) -> Result<(), TopicError> {
        let subscription = self.find_mut(name)?;
        let mut messages = 0;
        let mut is_refused = false;
        for acked in acks.entries.into_iter().filter(|acked| cx.topic.is_readable(acked.position)) {
            let newly = if acks.cumulative {
                Some(subscription.skip_through(acked.position, cx.ledgers()))
            } else {
                let position = acked.position;
                let newly = subscription.ack_one(acked, cx);
                subscription.end_acknowledged_leases(position);
                newly.map(u64::from)
            };
            is_refused |= newly.is_none();
            messages += newly.unwrap_or(0);
        }
        subscription.counters.acked.add(messages, 0);
        subscription.counters.last_acked_ms = cx.now_ms;
        subscription.note_active(cx.now_ms);
        subscription.due = true;
        let durability = subscription
            .durability
            .as_mut()
            .ok_or_else(|| TopicError::NotAllowed(format!("subscription '{name}' is not durable")))?;
        durability.changed(Some(waiter), cx.now);
        if is_refused {
            return Err(TopicError::NotAllowed(
                "the subscription has too many partly acknowledged batches".into(),
            ));
        }
        Ok(())
    }
}
