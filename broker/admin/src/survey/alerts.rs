//! Derives alerts for operators from the cluster summary, each with its cause and a suggested fix. This
//! module does no I/O.

use magnetar_common::text::{age, count, size};
use serde::{Deserialize, Serialize};

use super::{Bookie, BookieState, Row, Storage, Summary};

/// Disk usage in percent at which a bookie raises an alert, early enough to act before it becomes read-only.
const FULL_PERCENT: u64 = 85;

#[derive(Debug, Serialize, Deserialize)]
pub struct Alert {
    pub what: String,
    /// The cause of the problem and the suggested fix.
    pub advice: String,
    pub topic: Option<String>,
}

fn alert(what: impl Into<String>, advice: impl Into<String>) -> Alert {
    Alert { what: what.into(), advice: advice.into(), topic: None }
}

pub(super) fn of(summary: &Summary, storage: &Storage) -> Vec<Alert> {
    let mut alerts = Vec::new();
    alerts.extend(
        storage
            .error
            .as_ref()
            .map(|error| alert("The metadata store is unavailable", format!("{error}; check etcd"))),
    );
    alerts.extend(storage.lack.as_ref().map(|lack| alert("Too few bookies are writable", lack)));
    for broker in &summary.brokers {
        let advice = broker
            .error
            .as_ref()
            .map(|error| format!("{error}; its topics are missing from this summary; check its log"));
        alerts.extend(advice.map(|advice| alert(format!("Broker {} is not responding", broker.id), advice)));
    }
    alerts.extend(storage.bookies.iter().filter_map(bookie_alert));
    if !storage.under_replicated_ledgers.is_empty() {
        alerts.push(alert(
            "Some ledgers are under-replicated",
            "a bookie was lost; the other bookies re-replicate its ledgers if enough of them are running; \
             see `magnetar bookie under-replicated`",
        ));
    }
    alerts.extend(
        summary.troubled.iter().map(|row| Alert { topic: Some(row.name.clone()), ..topic_alert(row) }),
    );
    alerts
}

fn bookie_alert(bookie: &Bookie) -> Option<Alert> {
    let (id, free) = (&bookie.id, size(bookie.free_bytes));
    Some(match bookie.state {
        BookieState::Away => alert(
            format!("Bookie {id} is offline"),
            "it is not registered; start it, or remove it with `magnetar bookie forget`",
        ),
        BookieState::Silent => alert(
            format!("Bookie {id} is not responding"),
            "it is registered but unreachable; check its log and the network",
        ),
        BookieState::ReadOnly => alert(
            format!("Bookie {id} is read-only"),
            format!("its disk is full ({free} free), or it is being drained; check its log for the cause"),
        ),
        BookieState::Writable => {
            let percent = bookie.used_percent().filter(|percent| *percent >= FULL_PERCENT)?;
            alert(
                format!("The disk of bookie {id} is {percent} % full"),
                format!("{free} are free; sort the topics by size to find data to delete, or add disk space"),
            )
        }
    })
}

fn topic_alert(Row { name, usage }: &Row) -> Alert {
    if usage.over_quota > 0 {
        alert(
            format!("{name} is not accepting messages"),
            "its backlog exceeds the quota; consume or clear the backlog, or raise the quota",
        )
    } else if usage.throttled > 0 {
        alert(
            format!("{name} is throttled"),
            "a policy or a tenant's rate limit applies; `magnetar admin brokers top` shows which",
        )
    } else {
        let (entries, age) = (count(usage.msg_backlog), age(usage.backlog_age_seconds));
        let (what, fix) = if name.contains("-DLQ") {
            ("has dead letters", "inspect and replay them")
        } else {
            ("has a subscription without a consumer", "start a consumer, or delete the subscription")
        };
        alert(format!("{name} {what}"), format!("{entries} entries are waiting, the oldest for {age}; {fix}"))
    }
}
