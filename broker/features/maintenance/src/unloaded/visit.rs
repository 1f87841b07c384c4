//! Loads the topics whose maintenance is due, waits for the maintenance to finish, and unloads them again.

use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_cluster::loading::Purpose;
use magnetar_broker_log::failing_jobs::JobKind;
use magnetar_broker_metadata::namespace::LoadError;
use magnetar_common::topic_name::TopicName;

use super::figures::Due;
use super::{
    Figures, REVISIT_INTERVAL_MIN, TURN_TIME, Upkeep, VisitResult, inspect_topic, later, pause_after_work,
};

/// Maximum number of topics that are loaded for maintenance concurrently.
const CONCURRENCY: usize = 16;

/// Timeout for a topic's maintenance. After it, the topic stays loaded until it is unloaded as idle.
const VISIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Interval between checks of whether a topic's maintenance has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

const VISIT: JobKind = JobKind::new("maintenance-load", "load topics for maintenance", REVISIT_INTERVAL_MIN);

/// Runs maintenance on the topics that are due, for one turn. Returns whether the turn has run out of time.
pub(super) async fn visit_due(upkeep: &Upkeep) -> bool {
    let end = upkeep.node.clock.now() + TURN_TIME;
    loop {
        let due = upkeep.unloaded.due(upkeep.node.clock.unix_ms(), CONCURRENCY);
        if due.is_empty() {
            return false;
        }
        let began = upkeep.node.clock.now();
        if began >= end {
            return true;
        }
        let visit = |topic| async move {
            match visit(upkeep, topic).await {
                Ok(visited) => {
                    upkeep.node.failing_jobs.succeeded(VISIT, topic.as_str());
                    inspect_topic(upkeep, topic, visited).await;
                }
                Err(LoadError::NotServed(_)) if !upkeep.node.ownership.is_held(topic) => {
                    upkeep.unloaded.forget(topic);
                }
                Err(LoadError::NotFound(_) | LoadError::UnknownNamespace(_)) => {
                    upkeep.node.failing_jobs.forget_subject(topic.as_str());
                    upkeep.unloaded.forget(topic);
                }
                Err(error) => {
                    let cost = upkeep.node.clock.now().saturating_sub(began);
                    let delay = upkeep.node.failing_jobs.failed(VISIT, topic.as_str(), cost, error);
                    let now_ms = upkeep.node.clock.unix_ms();
                    upkeep.unloaded.note(
                        &upkeep.node.accounts,
                        topic.clone(),
                        None,
                        Due::At(later(now_ms, delay)),
                        now_ms,
                    );
                }
            }
        };
        stream::iter(&due).for_each_concurrent(CONCURRENCY, visit).await;
        pause_after_work(&upkeep.node, began).await;
    }
}

/// Loads a topic for maintenance and unloads it again. Returns its final state, or `None` if the topic is in
/// use or did not finish in time.
async fn visit(upkeep: &Upkeep, topic: &TopicName) -> Result<Option<VisitResult>, LoadError> {
    if upkeep.node.topics.get(topic).is_some() {
        return Ok(None);
    }
    let began_ms = upkeep.node.clock.unix_ms();
    let handle = upkeep.node.topics.get_or_load_for(topic, false, Purpose::Tidy).await?;
    let end = upkeep.node.clock.now() + VISIT_TIMEOUT;
    let at_rest = loop {
        if let Some(at_rest) = handle.at_rest().await? {
            break at_rest;
        }
        if upkeep.node.clock.now() >= end {
            return Ok(None);
        }
        upkeep.node.clock.sleep(POLL_INTERVAL).await;
    };
    let unused_ms = upkeep.unloaded.unused_ms(topic).unwrap_or(u64::MAX);
    let before = Duration::from_millis(upkeep.node.clock.unix_ms().saturating_sub(unused_ms));
    if upkeep.deletions.delete_if_inactive(topic, before).await? {
        return Err(LoadError::NotFound(topic.clone()));
    }
    let figures = Figures::of(&handle.stats().await?);
    let dirty_since_ms = handle.dirty_since_ms().await?;
    if !upkeep.node.topics.unload_unused(topic).await? {
        return Ok(None);
    }
    upkeep.node.topics.ignore_departure(topic);
    Ok(Some(VisitResult { began_ms, figures, at_rest, dirty_since_ms }))
}
