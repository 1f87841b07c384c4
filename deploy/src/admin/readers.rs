//! Formats the readers of a topic, and the effect of a reset.

use magnetar_broker_admin::readers::{Reader, Reset};
use magnetar_common::text::{age, printable};

use super::output::aligned;

pub(super) fn table(readers: &[Reader]) -> String {
    let mut rows = vec![["READER", "KIND", "STATE", "MEMBERS", "LAG", "OLDEST"].map(String::from).into()];
    for reader in readers {
        rows.push(vec![
            printable(&reader.name),
            reader.kind.name().into(),
            reader.state.as_deref().map_or_else(|| "-".into(), printable),
            reader.member_count.to_string(),
            reader.lag.to_string(),
            reader.age_seconds.map_or_else(|| "-".into(), age),
        ]);
    }
    aligned(&rows)
}

pub(super) fn reset(reset: &Reset) -> String {
    let mut rows = vec![["PARTITION", "NEW OFFSET", "LAG BEFORE", "LAG AFTER"].map(String::from).into()];
    for plan in &reset.partitions {
        rows.push(vec![
            plan.partition.to_string(),
            plan.offset.map_or_else(|| "-".into(), |offset| offset.to_string()),
            plan.lag_before.to_string(),
            plan.lag_after.to_string(),
        ]);
    }
    let state = if reset.is_applied {
        "The reader was reset."
    } else {
        "Nothing was changed; --execute applies this."
    };
    format!("{}\n{state}", aligned(&rows))
}
