//! Formats the readers of a topic, and the effect of a reset.

use magnetar_broker_admin::readers::{Listing, Reset};
use magnetar_common::text::{age, printable};

use crate::output::aligned;

pub(super) fn table(listing: &Listing) -> String {
    let mut rows = vec![["READER", "KIND", "STATE", "MEMBERS", "LAG", "OLDEST"].map(String::from).into()];
    for reader in &listing.readers {
        rows.push(vec![
            printable(&reader.name),
            reader.kind.name().into(),
            reader.pause_state().or(reader.state.as_deref()).map_or_else(|| "-".into(), printable),
            reader.member_count.to_string(),
            reader.lag.to_string(),
            reader.age_seconds.map_or_else(|| "-".into(), age),
        ]);
    }
    let mut text = aligned(&rows);
    for problem in &listing.problems {
        text += &format!("\nwarning: {}", printable(problem));
    }
    text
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
    let warning =
        reset.warning.as_ref().map(|text| format!("\nwarning: {}", printable(text))).unwrap_or_default();
    format!("{}{warning}\n{state}", aligned(&rows))
}
