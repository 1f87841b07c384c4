//! Serves the rates, backlogs and publish latencies of the last hour, summed over all brokers. Pulsar does not have these
//! paths.

use std::time::Duration;

use axum::Json;
use axum::extract::OriginalUri;
use futures::stream::StreamExt;
use magnetar_broker_cluster::balance::BrokerRecord;
use magnetar_broker_cluster::calls::routes;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_maintenance::inventory::history::{Point, sum};
use magnetar_common::topic_name::TopicName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::http::error::AdminResult;
use crate::http::extract::{Params, Topic};
use crate::http::routes::Requirement::{Lookup, Metrics};
use crate::http::routes::get;
use crate::http::targets::other_brokers;
use crate::{Routes, Service};

/// Timeout for another broker's history. A slower broker is counted as unknown.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// The figures of all brokers at one time.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "HistorySum")]
pub struct Sum {
    #[serde(flatten)]
    pub point: Point,
    /// The number of brokers that have not responded, and whose part is missing.
    #[serde(default)]
    pub unknown_brokers: usize,
}

pub(crate) fn routes() -> Routes {
    Routes::new().route("/broker-stats/history", get(Metrics, of_cluster))
}

pub(crate) fn topic_routes() -> Routes {
    Routes::new().route("/{tenant}/{namespace}/{topic}/history", get(Lookup, of_topic))
}

async fn of_cluster(service: Service, uri: OriginalUri, params: Params) -> Json<Vec<Sum>> {
    Json(points(&service, None, uri.path(), other_brokers(&service, &params)).await)
}

async fn of_topic(
    service: Service,
    Topic(topic): Topic,
    uri: OriginalUri,
    params: Params,
) -> AdminResult<Json<Vec<Sum>>> {
    let _permit = service.searches.admit(topic.namespace().tenant(), "history")?;
    Ok(Json(points(&service, Some(&topic), uri.path(), other_brokers(&service, &params)).await))
}

/// Returns a topic's points, for a request that needs them for a diagnosis.
pub(crate) async fn of_whole_cluster(service: &BrokerService, topic: &TopicName) -> Vec<Point> {
    let path = format!("{}/history", routes::topic_path(topic));
    let sums = points(service, Some(topic), &path, service.calls.other_brokers()).await;
    sums.into_iter().map(|sum| sum.point).collect()
}

/// Asks every broker, because a topic may have moved within the hour.
async fn points(
    service: &BrokerService,
    topic: Option<&TopicName>,
    path: &str,
    brokers: Vec<BrokerRecord>,
) -> Vec<Sum> {
    let mut all = service.inventory.history.points(topic);
    let mut unknown_brokers = 0;
    let call = routes::own_part::<Vec<Point>>(path, None).within(PEER_TIMEOUT);
    let mut answers = service.calls.call_each(brokers, &call);
    while let Some((_, answer)) = answers.next().await {
        match answer.required() {
            Ok(points) => all = sum(all.into_iter().chain(points)),
            Err(_) => unknown_brokers += 1,
        }
    }
    all.into_iter().map(|point| Sum { point, unknown_brokers }).collect()
}
