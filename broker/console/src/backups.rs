//! Renders the backups of one object store, and their schedule.

use axum::http::StatusCode;
use magnetar_broker_backup::Manifest;
use magnetar_common::text::{age, count, size};
use magnetar_common::topic_name::encode;
use maud::{Markup, html};
use serde_json::Value;

use super::action::Action;
use super::layout::Content;
use super::parts::{cluster_head, field, more, plain, table, unix_time};
use super::visit::PageRequest;

const ROWS_MAX: usize = 100;
const PROBLEMS_SHOWN: usize = 5;

pub(super) async fn all(visit: PageRequest) -> Content {
    let status: Value = visit.get("/admin/v2/backups/schedule").await?;
    let store = visit.parameter("store").or(status["schedule"]["store"].as_str());
    let query = store.map(|store| format!("store={}", encode(store))).unwrap_or_default();
    let backups = match visit.get::<Vec<Manifest>>(&format!("/admin/v2/backups?{query}")).await {
        Ok(backups) => list(&backups, &query),
        Err(error) if error.status == StatusCode::PRECONDITION_FAILED => html! { p.empty { (error.reason) } },
        Err(error) => html! { p.alert { "The backups could not be listed: " (error.reason) } },
    };
    Ok(html! {
        (cluster_head(&visit, "backups"))
        (schedule(&status))
        form.fields role="search" action="/console/backups" {
            (field(&visit, "Object store", "store", store.unwrap_or("the only one")))
            button { "Show its backups" }
        }
        (backups)
    })
}

fn schedule(status: &Value) -> Markup {
    let schedule = &status["schedule"];
    html! {
        p {
            @if let Some(seconds) = schedule["intervalSeconds"].as_u64() {
                "A backup goes to " bdi { (plain(&schedule["store"])) } " every " (age(seconds)) ". "
            } @else {
                "No backups are scheduled. "
            }
            @if let Some(unix_ms) = status["lastGoodMs"].as_u64() {
                "The last complete backup of the cluster began at " (unix_time(unix_ms)) " UTC."
            } @else {
                "No complete backup of the cluster is on record."
            }
        }
    }
}

fn list(backups: &[Manifest], query: &str) -> Markup {
    let create =
        Action::new("Back up now", "POST", format!("/admin/v2/backups?{query}"), "The backup was made.");
    let rows = html! {
        @for backup in backups.iter().rev().take(ROWS_MAX) {
            @let url = format!("/admin/v2/backups/verify?id={}&{query}", encode(&backup.id));
            @let verify = Action::new(format!("Verify: {}", backup.id), "POST", url, "The backup was verified.");
            tr {
                th scope="row" {
                    (backup.id)
                    @for problem in backup.problems.iter().take(PROBLEMS_SHOWN) { div.state { "It lacks " bdi { (problem.topic) } } }
                }
                td { (backup.namespace.as_deref().unwrap_or("all")) }
                td { (unix_time(backup.started_ms)) }
                td { (count(backup.topics)) }
                td { (size(backup.bytes)) }
                td { (verify.form("Verify", html! {})) }
            }
        }
    };
    html! {
        div.actions { (create.folded("Start", html! { p { "Keep this tab open until it ends, because closing it cancels the backup." } })) }
        @if backups.is_empty() { p.empty { "This store has no backups." } }
        @else { (table("Backups", &["Backup", "Namespace", "Began (UTC)", "Topics", "Size", "Action"], rows)) }
        (more(backups.len(), ROWS_MAX))
    }
}
