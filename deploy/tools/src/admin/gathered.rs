//! Formats the lists that are collected from all brokers: connections and refusals.

use std::time::{Duration, UNIX_EPOCH};

use magnetar_broker_cluster::calls::Gathered;
use magnetar_broker_core::clients::ConnectionView;
use magnetar_broker_metadata::access::Refusal;
use magnetar_common::text::{printable, size};

use crate::output::aligned;

pub(super) fn time(unix_ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(unix_ms)).to_string()
}

fn table<T, const N: usize>(all: &Gathered<T>, head: [&str; N], row: impl Fn(&T) -> [String; N]) -> String {
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for item in &all.items {
        rows.push(row(item).map(|cell| printable(&cell)).to_vec());
    }
    let mut lines = Vec::from_iter((!all.items.is_empty()).then(|| aligned(&rows)));
    for broker in &all.unreachable {
        lines.push(format!(
            "warning: the broker {} does not respond, so this list may be incomplete",
            printable(broker)
        ));
    }
    lines.join("\n")
}

pub(super) fn connections(all: &Gathered<ConnectionView>) -> String {
    let head = ["ID", "PROTOCOL", "USER", "ADDRESS", "SINCE", "IN/S", "OUT/S", "CLIENT"];
    table(all, head, |connection| {
        [
            connection.id.clone(),
            format!("{}{}", connection.protocol, if connection.is_encrypted { "+tls" } else { "" }),
            connection.user.clone().unwrap_or_else(|| "-".into()),
            connection.address.clone(),
            time(connection.connected_ms),
            size(connection.bytes_in_per_second),
            size(connection.bytes_out_per_second),
            connection.client.clone(),
        ]
    })
}

pub(super) fn refusals(all: &Gathered<Refusal>) -> String {
    table(all, ["LAST", "TIMES", "ROLE", "FROM", "MAY NOT", "BECAUSE"], |refusal| {
        [
            time(refusal.last_time_ms),
            refusal.count.to_string(),
            refusal.role.clone(),
            refusal.host.map_or_else(|| "-".into(), |host| host.to_string()),
            refusal.request.clone(),
            refusal.reason.clone(),
        ]
    })
}
