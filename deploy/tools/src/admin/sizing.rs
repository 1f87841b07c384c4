//! Formats the controller's report.

use magnetar_broker_admin::cluster::sizing::SizingStatus;
use magnetar_common::text::printable;

use super::gathered::time;
use crate::output::aligned;

/// Maximum number of decisions in the table. The JSON has them all.
const DECISIONS_MAX: usize = 20;

pub(super) fn table(status: &SizingStatus) -> String {
    let Some(report) = &status.report else {
        return "No controller has run in this cluster, so no pool is sized automatically.".to_owned();
    };
    let mut parts = Vec::new();
    if status.is_report_stale {
        let written = time(report.updated_ms);
        parts.push(format!("This report of {written} is stale. The controller has probably stopped."));
    }

    let mut groups = vec![["POOL", "LAYER", "SERVERS", "MIN", "MAX", "STATE"].map(str::to_owned).to_vec()];
    for group in &report.groups {
        groups.push(vec![
            group.pool.to_string(),
            printable(&group.layer),
            group.servers.to_string(),
            group.min.to_string(),
            group.max.to_string(),
            printable(&group.explanation),
        ]);
    }
    parts.push(aligned(&groups));

    let mut decisions = vec![["TIME", "POOL", "LAYER", "DECISION"].map(str::to_owned).to_vec()];
    for decision in &report.decisions[report.decisions.len().saturating_sub(DECISIONS_MAX)..] {
        decisions.push(vec![
            time(decision.time_ms),
            decision.pool.to_string(),
            printable(&decision.layer),
            printable(&decision.explanation),
        ]);
    }
    if !report.decisions.is_empty() {
        parts.push(aligned(&decisions));
    }
    parts.join("\n\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::admin::output::Output;

    #[test]
    fn a_missing_or_stale_report_is_named_and_decisions_follow_the_groups() {
        let missing = json!({ "report": null, "isReportStale": false });
        assert!(Output::Table.text(&missing.to_string()).starts_with("No controller has run"));

        let report = json!({
            "groups": [{ "layer": "brokers", "servers": 2, "min": 1, "max": 3, "explanation": "steady" }],
            "decisions": [{ "timeMs": 1_000, "layer": "brokers", "explanation": "added one" }],
        });
        let text = Output::Table.text(&json!({ "report": report, "isReportStale": true }).to_string());
        let expected = [
            "This report of 1970-01-01T00:00:00Z is stale. The controller has probably stopped.",
            "",
            "POOL     LAYER    SERVERS  MIN  MAX  STATE",
            "default  brokers  2        1    3    steady",
            "",
            "TIME                  POOL     LAYER    DECISION",
            "1970-01-01T00:00:01Z  default  brokers  added one",
        ];
        assert_eq!(Vec::from_iter(text.lines()), expected);
    }
}
