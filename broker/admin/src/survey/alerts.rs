//! What needs an operator's attention, each with its cause and cure. No IO.

use magnetar_common::text::{age, count, size};
use serde::{Deserialize, Serialize};

use super::{Bookie, BookieState, Row, Storage, Summary};

/// Before a bookie turns read-only.
const FULL_PERCENT: u64 = 85;

#[derive(Debug, Serialize, Deserialize)]
pub struct Alert {
    pub what: String,
    /// The cause, and what to do.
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
            .map(|error| alert("The metadata store fails", format!("{error}; look at etcd"))),
    );
    alerts.extend(storage.lack.as_ref().map(|lack| alert("Too few bookies are writable", lack)));
    for broker in &summary.brokers {
        let advice = broker
            .error
            .as_ref()
            .map(|error| format!("{error}; its topics are missing here; look at its log"));
        alerts.extend(advice.map(|advice| alert(format!("Broker {} does not answer", broker.id), advice)));
    }
    alerts.extend(storage.bookies.iter().filter_map(of_bookie));
    if !storage.under_replicated_ledgers.is_empty() {
        alerts.push(alert(
            "Ledgers lack copies",
            "a bookie was lost; the others copy them if there are enough: `magnetar bookie under-replicated`",
        ));
    }
    alerts
        .extend(summary.troubled.iter().map(|row| Alert { topic: Some(row.name.clone()), ..of_topic(row) }));
    alerts
}

fn of_bookie(bookie: &Bookie) -> Option<Alert> {
    let (id, free) = (&bookie.id, size(bookie.free_bytes));
    Some(match bookie.state {
        BookieState::Away => alert(
            format!("Bookie {id} is away"),
            "it is not registered; start it, or `magnetar bookie forget` it",
        ),
        BookieState::Silent => alert(
            format!("Bookie {id} does not answer"),
            "it is registered; look at its log, and at the network",
        ),
        BookieState::ReadOnly => alert(
            format!("Bookie {id} is read-only"),
            format!("its disk is full ({free} free), or it is being drained; its log tells which"),
        ),
        BookieState::Writable => {
            let percent = bookie.used_percent().filter(|percent| *percent >= FULL_PERCENT)?;
            alert(
                format!("The disk of bookie {id} is {percent} % full"),
                format!("{free} are free; sort the topics by size, or add space"),
            )
        }
    })
}

fn of_topic(Row { name, usage }: &Row) -> Alert {
    if usage.over_quota > 0 {
        alert(
            format!("{name} takes no messages"),
            "its backlog is over the quota; consume it, clear it, or raise the quota",
        )
    } else if usage.throttled > 0 {
        alert(
            format!("{name} waits for a rate"),
            "a policy or a tenant's limit holds it; `magnetar admin brokers top` tells which",
        )
    } else {
        let (entries, age) = (count(usage.msg_backlog), age(usage.backlog_age_seconds));
        let (what, cure) = match name.contains("-DLQ") {
            true => ("has dead letters", "look at them, and replay them"),
            false => ("has a subscription without a consumer", "start one, or unsubscribe"),
        };
        alert(format!("{name} {what}"), format!("{entries} entries wait, for up to {age}; {cure}"))
    }
}
