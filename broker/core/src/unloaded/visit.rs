//! Loads the topics whose maintenance is due, waits for the maintenance to finish, and unloads them again.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_cluster::loading::Purpose;
use magnetar_broker_log::failure_log::FailureLog;
use magnetar_broker_metadata::namespace::LoadError;
use magnetar_common::topic_name::TopicName;

use super::figures::Due;
use super::{Figures, RETRY_DELAY, VisitResult, inspect_topic, later, pause_after_work};
use crate::service::BrokerService;

/// Maximum number of topics that are loaded for maintenance concurrently.
const CONCURRENCY: usize = 4;

/// Maximum number of topics that are loaded for maintenance in one round.
const VISITS_PER_ROUND: usize = 32;

/// Timeout for a topic's maintenance. After it, the topic stays loaded until it is unloaded as idle.
const VISIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Interval between checks of whether a topic's maintenance has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

static VISIT_FAILURES: FailureLog = FailureLog::new("load topics for maintenance");

/// Runs maintenance on up to `VISITS_PER_ROUND` topics that are due.
pub(super) async fn visit_due(service: &Arc<BrokerService>) {
    let due = service.unloaded.due(service.clock.unix_ms(), VISITS_PER_ROUND);
    for some in due.chunks(CONCURRENCY) {
        let began = service.clock.now();
        let visit = |topic| async move {
            match visit(service, topic).await {
                Ok(visited) => {
                    VISIT_FAILURES.succeeded();
                    inspect_topic(service, topic, visited).await;
                }
                Err(LoadError::NotServed(_)) if !service.ownership.is_held(topic) => {
                    service.unloaded.forget(topic);
                }
                Err(LoadError::NotFound(_) | LoadError::UnknownNamespace(_)) => {
                    service.unloaded.forget(topic);
                }
                Err(error) => {
                    VISIT_FAILURES.failed(service.clock.now(), topic.as_str(), &error);
                    let now_ms = service.clock.unix_ms();
                    service.unloaded.note(topic.clone(), None, Due::At(later(now_ms, RETRY_DELAY)), now_ms);
                }
            }
        };
        stream::iter(some).for_each_concurrent(CONCURRENCY, visit).await;
        pause_after_work(service, began).await;
    }
}

/// Loads a topic for maintenance and unloads it again. Returns its final state, or `None` if the topic is in
/// use or did not finish in time.
async fn visit(service: &Arc<BrokerService>, topic: &TopicName) -> Result<Option<VisitResult>, LoadError> {
    if service.topics.get(topic).is_some() {
        return Ok(None);
    }
    let began_ms = service.clock.unix_ms();
    let handle = service.topics.get_or_load_for(topic, false, Purpose::Tidy).await?;
    let end = service.clock.now() + VISIT_TIMEOUT;
    let at_rest = loop {
        if let Some(at_rest) = handle.at_rest().await? {
            break at_rest;
        }
        if service.clock.now() >= end {
            return Ok(None);
        }
        service.clock.sleep(POLL_INTERVAL).await;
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
    Ok(Some(VisitResult { began_ms, figures, at_rest, dirty_since_ms }))
}
