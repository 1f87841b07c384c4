//! Renders the open transactions of all protocols.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Markup, html};
use serde_json::Value;

use super::action::Action;
use super::layout::Content;
use super::parts::{cluster_head, items, more, plain, table, unix_time};
use super::visit::PageRequest;

const ROWS_MAX: usize = 200;

pub(super) async fn all(visit: PageRequest) -> Content {
    let open: BTreeMap<String, Value> = visit.get("/admin/v3/transactions/slowTransactions/0").await?;
    let mut open = Vec::from_iter(open);
    open.sort_by_key(|(_, transaction)| transaction["openTimestamp"].as_u64());
    let rows =
        html! { @for (id, transaction) in open.iter().take(ROWS_MAX) { (row(&visit, id, transaction)) } };
    Ok(html! {
        (cluster_head(&visit, "transactions"))
        div #fresh {
            @if open.is_empty() { p.empty { "No transaction is open in the tenants that you administer." } }
            @else { (table("Transactions", &["Transaction", "State", "Role", "Began (UTC)", "Uses", "Action"], rows)) }
            (more(open.len(), ROWS_MAX))
        }
    })
}

fn row(visit: &PageRequest, id: &str, transaction: &Value) -> Markup {
    let mut topics = BTreeSet::new();
    for list in ["producedPartitions", "ackedPartitions"] {
        if let Some(partitions) = transaction[list].as_object() {
            topics.extend(partitions.keys());
        }
    }
    let numbers = id.trim_matches(['(', ')']).split_once(',');
    html! {
        tr {
            th scope="row" { bdi { (plain(&transaction["transactionalId"])) } " " span.muted { (id) } }
            td { (plain(&transaction["status"]).to_lowercase()) }
            td { bdi { (plain(&transaction["owner"])) } }
            td { (unix_time(transaction["openTimestamp"].as_u64().unwrap_or(0))) }
            td.wraps {
                @for topic in topics {
                    div { a href=(visit.link("topic", &[("topic", topic)])) { (topic.trim_start_matches("persistent://")) } }
                }
                @for group in items(&transaction["groups"]) { div { "group " bdi { (plain(group)) } } }
            }
            td { @if let Some((coordinator, number)) = numbers { (abort(coordinator, number)) } }
        }
    }
}

/// Renders the button that aborts a transaction.
pub(super) fn abort(coordinator: &str, number: &str) -> Markup {
    let url = format!("/admin/v3/transactions/abortTransaction/{coordinator}/{number}");
    Action::new(format!("Abort: ({coordinator},{number})"), "POST", url, "The transaction was aborted.")
        .destructive("Abort this transaction? No reader will ever get its messages.".into())
        .form("Abort the transaction", html! {})
}
