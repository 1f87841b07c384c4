//! Refuses a delayed message that the topic's policies forbid, or would remove before it is due.

use magnetar_proto_pulsar::message::Summary;

use crate::error::TopicError;
use crate::state::TopicState;
use crate::upkeep::{CLIENT_DELAY_TOLERANCE_MS, millis};

/// Minimum time between the end of a message's delay and its expiry, in which it can be delivered.
const DELIVERY_TIME_MS: u64 = 1_000;

pub(super) fn check(summary: &Summary, state: &TopicState) -> Result<(), TopicError> {
    let Some(due_ms) = summary.deliver_at_time.and_then(|at| u64::try_from(at).ok()) else { return Ok(()) };
    let now_ms = state.now_ms();
    if let Some(max) = state.policies.delay_max
        && due_ms > now_ms.saturating_add(millis(max))
    {
        return Err(TopicError::NotAllowed(format!(
            "a message may be delayed by {} s at most; see maxDeliveryDelayInMillis of the delayedDelivery policy",
            max.as_secs_f64()
        )));
    }
    let is_held = state.policies.delayed_delivery && due_ms > now_ms;
    let Some(age) = state.policies.expiry().filter(|_| is_held) else { return Ok(()) };
    let published_ms = summary.publish_time.clamp(now_ms.saturating_sub(CLIENT_DELAY_TOLERANCE_MS), now_ms);
    if due_ms + DELIVERY_TIME_MS > published_ms.saturating_add(millis(age)) {
        return Err(TopicError::NotAllowed(format!(
            "the message would expire before it is due, because the topic's message TTL or backlog quota removes \
             it after {} s; shorten the delay, or raise that limit",
            age.as_secs_f64()
        )));
    }
    Ok(())
}
