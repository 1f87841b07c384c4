//! Loads topics for which something is due, waits until it is done, and lets them leave memory again.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_log::trouble::Trouble;
use magnetar_common::topic_name::TopicName;

use super::stored_topic::Due;
use super::{Figures, Left, RETRY_AFTER, later, look_again, rest};
use crate::namespace::{LoadError, Purpose};
use crate::service::BrokerService;

/// Topics visited at a time.
const AT_A_TIME: usize = 4;

/// Topics visited in a round.
const A_ROUND: usize = 32;

/// How long a topic may take for what is due. Then it stays in memory until it has been idle for a while.
const PATIENCE: Duration = Duration::from_secs(20);

/// Between two looks at whether it is done.
const LOOK_EVERY: Duration = Duration::from_millis(50);

static UNVISITED: Trouble = Trouble::new("load topics for which something is due");

/// Visits some of the topics that are due.
pub(super) async fn visit_due(service: &Arc<BrokerService>) {
    let due = service.unloaded.due(service.clock.unix_ms(), A_ROUND);
    for some in due.chunks(AT_A_TIME) {
        let began = service.clock.now();
        let visit = |topic| async move {
            match visit(service, topic).await {
                Ok(left) => {
                    UNVISITED.worked();
                    look_again(service, topic, left).await;
                }
                Err(LoadError::NotServed(_) | LoadError::NotFound(_) | LoadError::UnknownNamespace(_)) => {
                    service.unloaded.forget(topic);
                }
                Err(error) => {
                    UNVISITED.failed(service.clock.now(), topic.as_str(), &error);
                    let now_ms = service.clock.unix_ms();
                    service.unloaded.note(topic.clone(), None, Due::At(later(now_ms, RETRY_AFTER)), now_ms);
                }
            }
        };
        stream::iter(some).for_each_concurrent(AT_A_TIME, visit).await;
        rest(service, began).await;
    }
}

/// What the topic said when it left; `None`: it is in use, or not done yet.
async fn visit(service: &Arc<BrokerService>, topic: &TopicName) -> Result<Option<Left>, LoadError> {
    if service.topics.get(topic).is_some() {
        return Ok(None);
    }
    let handle = service.topics.get_or_load_for(topic, false, Purpose::Tidy).await?;
    let end = service.clock.now() + PATIENCE;
    let at_rest = loop {
        if let Some(at_rest) = handle.at_rest().await? {
            break at_rest;
        }
        if service.clock.now() >= end {
            return Ok(None);
        }
        service.clock.sleep(LOOK_EVERY).await;
    };
    let unused_ms = service.unloaded.unused_ms(topic).unwrap_or(u64::MAX);
    let before = Duration::from_millis(service.clock.unix_ms().saturating_sub(unused_ms));
    if service.delete_if_inactive(topic, before).await? {
        return Err(LoadError::NotFound(topic.clone()));
    }
    let figures = Figures::of(&handle.stats().await?);
    let dirty_since_ms = handle.dirty_since_ms().await?;
    if !service.topics.unload_unused(topic).await? {
        return Ok(None);
    }
    service.topics.ignore_departure(topic);
    Ok(Some(Left { figures, at_rest, dirty_since_ms }))
}
