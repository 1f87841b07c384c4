//! Why nothing is published or delivered: what the topic says, of all its partitions, and what it cannot know of the bookies.

use std::time::Duration;

use axum::{Extension, Json};
use futures::stream::{self, StreamExt};
use magnetar_broker_core::access::Caller;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_topic::Why;
use magnetar_common::bookies::Bookies;
use magnetar_common::topic_name::{Domain, TopicName, encode};
use serde_json::{Map, Value, json};

use super::error::AdminResult;
use super::extract::{Subscription, Topic};
use super::routes::Need::{Consume, Lookup};
use super::routes::get;
use super::targets::{self, Call};
use super::{Routes, Service, kafka_groups};
use crate::survey::too_few_bookies;

const PATIENCE: Duration = Duration::from_secs(2);

pub(super) fn routes() -> Routes {
    Routes::new()
        .route("/{tenant}/{namespace}/{topic}/why", get(Lookup, of_topic))
        .route("/{tenant}/{namespace}/{topic}/subscription/{subscription}/why", get(Consume, of_subscription))
}

async fn of_topic(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
) -> AdminResult<Json<Why>> {
    why(&service, &caller, &topic, None).await.map(Json)
}

async fn of_subscription(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    Subscription(name): Subscription,
) -> AdminResult<Json<Why>> {
    match why(&service, &caller, &topic, Some(&name)).await {
        // A partition's answer is a part of its topic's.
        Err(error)
            if error.is_not_found() && service.config.kafka.is_some() && topic.partition().is_none() =>
        {
            kafka_groups::why(&service, &caller, &topic, &name).await?.ok_or(error).map(Json)
        }
        answer => answer.map(Json),
    }
}

async fn why(
    service: &BrokerService,
    caller: &Caller,
    topic: &TopicName,
    subscription: Option<&str>,
) -> AdminResult<Why> {
    if topic.domain() == Domain::NonPersistent {
        return Ok(stands(
            "a non-persistent topic drops what no consumer can take at that moment; use persistent:// to keep it",
        ));
    }
    let partitions = targets::used(service, topic).await?;
    if partitions.first() == Some(topic) {
        return of_one(service, topic, subscription).await;
    }
    let rest = &subscription.map_or("why".into(), |name| format!("subscription/{}/why", encode(name)));
    let ask = |topic: TopicName| async move {
        let call = Call { caller, topic: &topic, rest, body: None };
        (topic.local().to_owned(), call.or(service, of_one(service, &topic, subscription)).await)
    };
    let mut answers: Vec<_> =
        stream::iter(partitions).map(ask).buffered(targets::TOPICS_AT_A_TIME).collect().await;
    if answers.iter().all(|(_, answer)| answer.is_err()) {
        return answers
            .pop()
            .map_or_else(|| Ok(stands("no client has used any partition yet")), |(_, error)| error);
    }
    let answers = answers
        .into_iter()
        .map(|(name, answer)| (name, answer.unwrap_or_else(|error| stands(error.to_string()))));
    Ok(merged(&answers.collect::<Vec<_>>()))
}

async fn of_one(service: &BrokerService, topic: &TopicName, subscription: Option<&str>) -> AdminResult<Why> {
    let own = async { AdminResult::Ok(targets::load(service, topic).await?.why(subscription).await?) };
    let Some(lack) = lack_of_bookies(service, topic).await else { return own.await };
    // Without bookies the topic may not open, or wait for a ledger.
    match tokio::time::timeout(PATIENCE, own).await {
        Ok(Err(error)) if error.is_not_found() => Err(error),
        Ok(Ok(why))
            if number(&why, "backlogEntries") > 0 || (!why.flowing && why.because != Why::NO_PRODUCER) =>
        {
            Ok(Why { because: format!("{}; also {lack}", why.because), ..why })
        }
        Ok(Ok(why)) => Ok(Why { evidence: why.evidence, ..stands(lack) }),
        _ => Ok(stands(lack)),
    }
}

/// Without the metadata store nothing is known of them, and the topic may still know its reason.
async fn lack_of_bookies(service: &BrokerService, topic: &TopicName) -> Option<String> {
    let look = async {
        let needed = service
            .policies
            .of(topic)
            .await
            .ok()?
            .quorums
            .map_or(service.config.ensemble, |quorums| quorums.ensemble);
        too_few_bookies(&*Bookies::read(&service.metadata).await.ok()?, needed)
    };
    Some(format!("too few bookies are writable: {}", tokio::time::timeout(PATIENCE, look).await.ok()??))
}

/// The reason of the partition that is worst off; the evidence has those of all.
fn merged(answers: &[(String, Why)]) -> Why {
    // A partition that only waits for messages is no cause while others get some.
    let is_delivered = answers.iter().any(|(_, why)| number(why, "deliveredMessages") > 0);
    let is_unused =
        |why: &Why| why.because == Why::NO_PRODUCER || (is_delivered && why.because.starts_with(Why::LATE));
    let weight = |why: &Why| {
        let figures = ["backlogEntries", "deliveredMessages", "storedEntries"].map(|name| number(why, name));
        (!is_unused(why), !why.flowing, figures)
    };
    let (name, worst) = answers.iter().rev().max_by_key(|(_, why)| weight(why)).expect("one has answered");
    let because = match answers.iter().all(|(_, why)| why.because == worst.because) {
        true => format!("in each partition: {}", worst.because),
        false => format!("in {name}: {}", worst.because),
    };
    let all: Map<_, _> =
        answers.iter().map(|(name, why)| (name.clone(), Value::from(&*why.because))).collect();
    Why { flowing: worst.flowing, because, evidence: json!({ "partitions": all }) }
}

fn number(why: &Why, name: &str) -> u64 {
    why.evidence[name].as_u64().unwrap_or(0)
}

fn stands(because: impl Into<String>) -> Why {
    Why { flowing: false, because: because.into(), evidence: json!({}) }
}
