//! Lists the throttled topics and the busiest topics of all brokers. Pulsar does not have this path.

use futures::stream::StreamExt;
use magnetar_broker_cluster::calls::routes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::cluster::brokers;
use crate::http::extract::Params;
use crate::http::responses::Collected;
use crate::http::routes::Requirement::Metrics;
use crate::http::routes::get;
use crate::http::targets::other_brokers;
use crate::metrics;
use crate::{Routes, Service};

const ROWS_MAX: usize = 50;
/// Number of topics that a broker asks for their statistics. It selects them by gauges that can be a few seconds old.
const CANDIDATES_MAX: usize = 10 * ROWS_MAX;

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "BusyTopic")]
struct Row {
    broker: String,
    topic: String,
    msg_rate_in: u64,
    msg_rate_out: u64,
    /// A description of the operations that are throttled and of the rate limits that throttle them.
    throttled: String,
}

pub(crate) fn routes() -> Routes {
    Routes::new().route("/broker-stats/top", get(Metrics, top))
}

async fn top(service: Service, params: Params) -> Collected<Vec<Row>> {
    let own = brokers::id(&service);
    let mut rows = Vec::new();
    for (topic, stats) in metrics::stats_of(service.inventory.busiest_loaded(CANDIDATES_MAX)).await {
        rows.push(Row {
            broker: own.to_owned(),
            topic: topic.to_string(),
            msg_rate_in: stats.msg_rate_in.round() as u64,
            msg_rate_out: stats.msg_rate_out.round() as u64,
            throttled: stats.throttled.join(", "),
        });
    }
    let call = routes::own_busy_topics::<Vec<Row>>();
    let mut answers = service.calls.call_each(other_brokers(&service, &params), &call);
    let mut is_partial = false;
    while let Some((broker, answer)) = answers.next().await {
        match answer.required() {
            Ok(theirs) => rows.extend(theirs),
            Err(error) => {
                is_partial = true;
                rows.push(Row {
                    broker: broker.broker_id,
                    throttled: format!("unknown: {error}"),
                    ..Row::default()
                });
            }
        }
    }
    rows.sort_by_key(|row| (row.throttled.is_empty(), std::cmp::Reverse(row.msg_rate_in + row.msg_rate_out)));
    rows.truncate(ROWS_MAX);
    Collected { is_partial, body: rows }
}
