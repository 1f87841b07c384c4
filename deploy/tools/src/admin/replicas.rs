//! Formats the state of the ledgers' replicas, and the preview of a loss.

use magnetar_broker_maintenance::losses::{Census, Preview};
use magnetar_common::text::{age, printable, size};

use crate::output::aligned;

/// The numbers of replicas up to this one are shown even if no ledger has them.
const REPLICAS_ALWAYS_SHOWN: usize = 3;

fn listed<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    printable(&Vec::from_iter(names.into_iter().map(String::as_str)).join(", "))
}

pub(super) fn census(census: &Census) -> String {
    let most = census.ledgers_by_replicas.keys().copied().fold(REPLICAS_ALWAYS_SHOWN, usize::max);
    let mut counts = vec![vec!["GOOD REPLICAS".to_owned(), "LEDGERS".to_owned()]];
    for replicas in (0..=most).rev() {
        counts.push(vec![
            replicas.to_string(),
            census.ledgers_by_replicas.get(&replicas).unwrap_or(&0).to_string(),
        ]);
    }
    let mut lines = vec![aligned(&counts), String::new()];
    lines.push(format!("under-replicated: {}", census.under_replicated));
    lines.push(format!("in too few racks: {}", census.misplaced));
    if census.under_replicated > 0 {
        lines.push(format!("being repaired: {}", census.being_repaired));
        lines.push(format!("left to copy: {}", size(census.bytes_to_copy)));
        let time_left = census.seconds_left.map(|seconds| format!("about {}", age(seconds.max(1))));
        lines.push(format!(
            "time left: {}",
            time_left.as_deref().unwrap_or("unknown, because no bookie is copying")
        ));
    }
    if !census.unavailable_bookies.is_empty() {
        lines.push(format!("bookies that are not running: {}", listed(&census.unavailable_bookies)));
    }
    if census.undecodable > 0 {
        lines.push(format!("unknown, because their metadata cannot be decoded: {}", census.undecodable));
    }
    if census.with_accepted_loss > 0 {
        lines.push(format!("with an accepted loss: {}", census.with_accepted_loss));
    }
    if census.is_paused {
        lines.push(
            "auto-recovery is paused; resume it with `magnetar admin bookies resume-recovery`".to_owned(),
        );
    }
    if !census.worst.is_empty() {
        let mut rows = vec![["LEDGER", "TOPIC", "REPLICAS", "STATE"].map(String::from).into()];
        for ledger in &census.worst {
            let replicas = format!("{} of {}", ledger.replicas, ledger.write_quorum);
            rows.push(vec![
                ledger.ledger.to_string(),
                printable(&ledger.owner),
                replicas,
                printable(&ledger.state()),
            ]);
        }
        lines.extend([String::new(), aligned(&rows)]);
    }
    if census.without_replica() + census.unrecoverable > 0 {
        lines.push(
            "\nIf the missing data is lost for good, run `magnetar admin bookies accept-loss`.".to_owned(),
        );
    }
    lines.join("\n")
}

/// Formats a loss, and says how to accept it or that it was accepted.
pub fn loss(preview: &Preview) -> String {
    if preview.ledgers == 0 {
        return "No entry is lost.".to_owned();
    }
    let mut rows = vec![["TOPIC", "LEDGER", "LOST ENTRIES", "EFFECT"].map(String::from).into()];
    for ledger in &preview.listed {
        rows.push(vec![
            printable(&ledger.owner),
            ledger.ledger.to_string(),
            listed(&ledger.entries),
            printable(&ledger.effect),
        ]);
    }
    let mut lines = vec![aligned(&rows), String::new()];
    lines.push(format!(
        "ledgers affected: {}; entries known to be lost: {}",
        preview.ledgers, preview.entries
    ));
    if preview.listed.iter().flat_map(|ledger| &ledger.entries).any(|range| range.ends_with('-')) {
        lines.push(
            "A range without an end belongs to an open ledger, which may have had entries from there on."
                .to_owned(),
        );
    }
    if preview.is_accepted {
        lines.push("The loss is accepted.".to_owned());
        return lines.join("\n");
    }
    if !preview.unavailable_bookies.is_empty() {
        lines.push(format!(
            "These bookies are not running and may still have the entries, so start them if you can: {}",
            listed(&preview.unavailable_bookies)
        ));
    }
    let code = printable(&preview.code);
    lines.push(format!(
        "Nothing was changed. To give these entries up for good, repeat the command with --confirm {code}"
    ));
    lines.join("\n")
}
