//! Serves the controller's report at `/pools/sizing`, and turns it into alerts. Pulsar does not have this path.

use std::time::Duration;

use axum::Json;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::cancellation::within;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_metadata::sizing::Report;
use magnetar_common::metadata::MetadataError;
use magnetar_common::text::age;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::http::error::AdminResult;
use crate::http::routes::Requirement::Superuser;
use crate::http::routes::get;
use crate::survey::Alert;
use crate::{Routes, Service};

const READ_TIMEOUT: Duration = Duration::from_millis(1_500);
const ALERTS_MAX: usize = 10;

/// The response to `GET /admin/v2/pools/sizing`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SizingStatus {
    /// The controller's latest report, or null if no controller has run in this cluster.
    pub report: Option<Report>,
    /// Whether the controller has missed several updates, and so has probably stopped.
    pub is_report_stale: bool,
}

pub(crate) fn routes() -> Routes {
    Routes::new().route("/pools/sizing", get(Superuser, status))
}

async fn status(service: Service) -> AdminResult<Json<SizingStatus>> {
    let report = Report::read(&service.metadata).await.map_err(StoreError::from)?;
    let is_report_stale = report.as_ref().is_some_and(|report| report.is_stale(service.clock.unix_ms()));
    Ok(Json(SizingStatus { report, is_report_stale }))
}

pub(crate) async fn alerts(node: &Node) -> Vec<Alert> {
    match within(&node.clock, READ_TIMEOUT, Report::read(&node.metadata)).await {
        Some(Ok(Some(report))) => warnings(&report, node.clock.unix_ms()),
        Some(Err(MetadataError::Refused(reason))) => {
            vec![warning("The state of automatic sizing is unknown".to_owned(), reason)]
        }
        // The overview has its own alert for a store that does not respond.
        _ => Vec::new(),
    }
}

/// A stale report says nothing about today's shortages, and matters only if the controller had a size to choose.
fn warnings(report: &Report, now_ms: u64) -> Vec<Alert> {
    if report.is_stale(now_ms) {
        let silence = age(now_ms.saturating_sub(report.updated_ms) / 1_000);
        let what = format!("The controller has not reported for {silence}");
        let advice = "no pool is sized automatically; check that `magnetar controller` runs and reaches etcd";
        let has_choice = report.groups.iter().any(|group| group.min < group.max);
        return Vec::from_iter(has_choice.then(|| warning(what, advice.to_owned())));
    }
    let short = report.groups.iter().filter(|group| group.is_short).take(ALERTS_MAX);
    let alerts = short.map(|group| {
        warning(
            format!("The pool {} needs more {} than its limits allow", group.pool, group.layer),
            format!("{}; raise the maximum, which is {}, or lower the load", group.explanation, group.max),
        )
    });
    alerts.collect()
}

fn warning(what: String, advice: String) -> Alert {
    Alert { what, advice, topic: None, is_failure: false }
}

#[cfg(test)]
mod tests {
    use magnetar_broker_metadata::sizing::GroupReport;

    use super::*;

    #[test]
    fn a_short_group_and_a_stopped_controller_with_a_choice_are_warnings() {
        let short = "The pool default needs more bookies than its limits allow";
        let stopped = "The controller has not reported for 10 min";
        for (max, is_short, now_ms, expected) in [
            (5, false, 0, None),
            (5, true, 0, Some(short)),
            (5, true, 600_000, Some(stopped)),
            (3, true, 600_000, None),
        ] {
            let group = GroupReport { layer: "bookies".into(), min: 3, max, is_short, ..Default::default() };
            let alerts = warnings(&Report { groups: vec![group], ..Default::default() }, now_ms);
            let found = Vec::from_iter(alerts.iter().map(|alert| alert.what.as_str()));
            assert_eq!(found, Vec::from_iter(expected));
        }
    }
}
