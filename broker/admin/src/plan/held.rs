//! Warns of the delayed, scheduled and half messages that a deletion takes. They wait in internal topics of their namespace.

use std::pin::pin;
use std::sync::Arc;

use futures::stream::{self, StreamExt};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::namespace::internal_topics::{
    DELAYED_MESSAGES, HALF_MESSAGES, SCHEDULED_MESSAGES,
};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};

use super::Plan;
use super::unread::{self, COUNT_TIMEOUT};
use crate::readers::{self, Lag};

const LOGS: [&str; 3] = [DELAYED_MESSAGES, HALF_MESSAGES, SCHEDULED_MESSAGES];
const LOGS_AT_A_TIME: usize = 8;
const HELD: &str = "delayed, scheduled or uncommitted";

/// Adds the held messages of namespaces that are deleted.
pub(super) async fn of_namespaces(
    service: &Arc<BrokerService>,
    namespaces: &[NamespaceName],
    plan: &mut Plan,
) {
    match count(service, namespaces).await {
        Some(held) if held == Lag::default() => {}
        Some(held) => {
            plan.unread_messages.add(held);
            plan.warnings.push(format!("The change deletes {}.", unread::messages(held, HELD)));
        }
        None => warn_of_unknown(plan, format!("The {HELD} messages could not be counted.")),
    }
}

/// Warns if held messages may be bound for a topic that is deleted. Only reading all of them would tell.
pub(super) async fn of_topic(service: &Arc<BrokerService>, topic: &TopicName, plan: &mut Plan) {
    let held = count(service, std::slice::from_ref(topic.namespace())).await;
    if held.is_none_or(|held| held != Lag::default()) {
        let warning = format!(
            "The {HELD} messages for {topic} are lost too. They wait among those of its namespace, and were not counted."
        );
        warn_of_unknown(plan, warning);
    }
}

fn warn_of_unknown(plan: &mut Plan, warning: String) {
    plan.unread_messages.is_incomplete = true;
    plan.warnings.push(warning);
}

/// Returns `None` if a log cannot be read in time.
async fn count(service: &Arc<BrokerService>, namespaces: &[NamespaceName]) -> Option<Lag> {
    let mut logs = Vec::new();
    for namespace in namespaces {
        for name in LOGS {
            logs.push(TopicName::new(Domain::Persistent, namespace.clone(), name).ok()?);
        }
    }
    let expected = logs.len();
    let backlogs = stream::iter(logs).map(|log| async move { readers::backlog(service, &log, None).await });
    let mut backlogs =
        pin!(backlogs.buffer_unordered(LOGS_AT_A_TIME).take_until(service.clock.sleep(COUNT_TIMEOUT)));
    let mut total = Lag::default();
    for _ in 0..expected {
        total.add(backlogs.next().await?.ok()?);
    }
    Some(total)
}
